"""The pytest fixture ``shadowq``. pytest finds it by itself once ShadowQ is installed (pyproject.toml, ``pytest11``).

Every pytest run imports this module, so it imports ShadowQ only when a test needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from shadowq_dev.testing import ShadowQ


QUEUES = "shadowq_queues"
SEPARATE_REGIONS = "shadowq_separate_regions"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(QUEUES, "files with the queues that each test with the fixture shadowq finds", type="paths")
    parser.addini(SEPARATE_REGIONS, "whether each region and each account has queues of its own", type="bool")


@pytest.fixture
def shadowq(monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config) -> Iterator[ShadowQ]:
    """An SQS endpoint for this test alone. Clients that the test creates use it without further settings."""
    from shadowq_dev.declared_queues import joined  # noqa: PLC0415
    from shadowq_dev.queue_file import read_queue_file  # noqa: PLC0415
    from shadowq_dev.settings import ANY_PORT, Settings  # noqa: PLC0415
    from shadowq_dev.testing import ShadowQ  # noqa: PLC0415

    queues = joined(*map(read_queue_file, pytestconfig.getini(QUEUES)))
    separate = pytestconfig.getini(SEPARATE_REGIONS)
    with ShadowQ(Settings(listen=ANY_PORT, queues=queues, separate_regions=separate)) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running
