"""Import paths of former releases."""

import subprocess
import sys
from importlib import import_module

import pytest

from shadowq.deprecated import MODULES


@pytest.mark.parametrize(
    ("former", "present"),
    [*MODULES.items(), ("distribution_manager.drills.report.files", "shadowq_tools.drills.report.files")],
)
def test_a_former_path_gives_the_present_module(former, present):
    import_module("distribution_manager")
    module = import_module(former)
    assert module is import_module(present)
    assert module.__name__ == module.__spec__.name == present


def test_what_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"distribution_manager\.cli\.nothing"):
        import_module("distribution_manager.cli.nothing")


@pytest.mark.parametrize("name", ["ERASE_LINE", "FAILED", "MISUSED", "Parser", "fail", "notify"])
def test_what_has_left_a_module_is_still_found_there(name):
    former = import_module("distribution_manager.cli.arguments")
    assert getattr(former, name) is getattr(import_module("shadowq.text.terminal"), name)


def test_a_renamed_module_of_a_moved_package_is_found_in_both_forms():
    from distribution_manager.bridge import outbound
    from distribution_manager.devcluster.relay import RelayedLink

    assert outbound.__name__ == "shadowq_tools.bridge.to_kafka"
    assert RelayedLink.__module__ == "shadowq_tools.local_cluster.latency_relay"


def test_the_client_package_alone_has_its_former_paths_and_classes():
    program = """
import sys
sys.modules.update(distribution_manager=None, shadow_nodes=None, shadowq_tools=None)
from shadowq.contrib.managers import Managers
from shadowq.contrib import leases
print(Managers.__name__, leases.Leases.__name__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "SqsClient LeaseRenewer\n"
