"""This code applies the logs of every version as the releases of that version do."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest

from shadowq.protocol.commands import Command, decode_entry
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.integration.test_releases import needs_history
from tests.releases import load_releases
from tests.unit.shadow_nodes.recorded_logs import compute, load, replay

VERSIONS = range(OLDEST_DATA, NEWEST + 1)


@pytest.mark.parametrize("version", VERSIONS)
def test_recorded_logs_lead_to_the_same_states(version: int) -> None:
    """If you change the rules of an unreleased version on purpose, record its logs again: see __main__.py."""
    for number, log in enumerate(load(version)):
        assert replay(log) == log.digests, f"log {number}"


def test_the_newest_logs_have_every_command() -> None:
    """Otherwise a release would leave the rules of the missing ones unguarded."""
    entries = [decode_entry(data) for log in load(NEWEST) for data in log.entries]
    assert {type(one.command) for entry in entries for one in entry.operations} == set(get_args(Command))


@pytest.mark.slow
@needs_history
@pytest.mark.parametrize("version", sorted({release.cluster_version for release in load_releases()}))
def test_the_digests_are_those_of_the_release(version: int, tmp_path: Path) -> None:
    """Also guards the files: nobody may adapt them to new rules."""
    logs = load(version)
    assert compute(version, [log.entries for log in logs], tmp_path) == [log.digests for log in logs]
