"""Terraform's AWS provider creates, compares, changes and destroys queues and topics. Skipped without the provider.

The provider repeats its calls until changes have spread. That takes minutes.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from tests.integration.conformance.conftest import Bench, TopicBench, refusal

from .conftest import HERE, Clients, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PLUGINS = (Path(__file__).parents[4] / ".hashicorp/plugins", Path.home() / ".terraform.d/plugins")
PROVIDER = "registry.terraform.io/hashicorp/aws"


def plugins() -> str:
    """The directory of plugins that has the provider. Without it the test is skipped: the download is large."""
    if shutil.which("terraform") is None:
        pytest.skip("there is no terraform on this machine")
    for folder in PLUGINS:
        if (folder / PROVIDER).is_dir():
            return str(folder)
    pytest.skip(f"there is no {PROVIDER} in {' or '.join(map(str, PLUGINS))}")


def test_queues(clients: Clients, benches: dict[str, Bench], tmp_path: Path) -> None:
    found = plugins()
    bench = benches["json"]
    dead = bench.queue()
    prefix = f"{dead.rpartition('/')[2]}-made"
    shutil.copy(HERE / "terraform" / "main.tf", tmp_path)
    arn = bench.arn(dead)
    environment = clients.environment({"TF_IN_AUTOMATION": "1", "CHECKPOINT_DISABLE": "1", "TF_INPUT": "0"})

    def terraform(*arguments: str) -> str:
        return run(["terraform", *arguments], environment, tmp_path)

    def settings(visibility: int) -> list[str]:
        values = {"endpoint": bench.endpoint, "prefix": prefix, "dead_letters": arn, "visibility": visibility}
        return ["-no-color", *(f"-var={name}={value}" for name, value in values.items())]

    terraform("init", f"-plugin-dir={found}", "-no-color")
    terraform("apply", "-auto-approve", *settings(45))
    # no changes: the provider reads back the same values that it has set
    assert "No changes." in terraform("plan", "-detailed-exitcode", *settings(45))
    url = json.loads(terraform("output", "-json"))["url"]["value"]
    held = bench.attributes(url)
    assert (held["VisibilityTimeout"], held["ShadowFactor"]) == ("45", "1")
    terraform("apply", "-auto-approve", *settings(50))
    assert bench.attributes(url, "VisibilityTimeout") == {"VisibilityTimeout": "50"}
    terraform("destroy", "-auto-approve", *settings(50))
    with pytest.raises(ClientError, match="NonExistentQueue"):
        bench.attributes(url)


@pytest.mark.parametrize("by_protocol", ["cluster"], indirect=True)
def test_topics(clients: Clients, topics: TopicBench, tmp_path: Path) -> None:
    found, url = plugins(), topics.bench.queue()
    shutil.copy(HERE / "terraform" / "topics" / "main.tf", tmp_path)
    environment = clients.environment({"TF_IN_AUTOMATION": "1", "CHECKPOINT_DISABLE": "1", "TF_INPUT": "0"})
    environment |= {"TF_VAR_endpoint": topics.bench.endpoint, "TF_VAR_queue": url.rpartition("/")[2]}

    def terraform(*arguments: str) -> str:
        return run(["terraform", *arguments, "-no-color"], environment, tmp_path)

    terraform("init", f"-plugin-dir={found}")
    small, large = (json.dumps({"order": {"kind": kind}}) for kind in ("small", "large"))
    for filtered, arriving in ("true", [large]), ("false", [small, large]):
        environment["TF_VAR_filtered"] = filtered
        terraform("apply", "-auto-approve")
        assert "No changes." in terraform("plan", "-detailed-exitcode")
        arn = json.loads(terraform("output", "-json"))["topic"]["value"]
        for message in small, large:
            topics.sns.publish(TopicArn=arn, Message=message)
        assert topics.bodies(url, len(arriving)) == arriving
    terraform("destroy", "-auto-approve")
    assert refusal(topics.attributes, arn)[1] == "NotFound"
