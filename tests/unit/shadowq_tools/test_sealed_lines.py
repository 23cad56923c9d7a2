"""A salvage of encrypted stores leaves no message on a disk in plain text."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shadowq.protocol.errors import ConfigError
from shadowq_tools.cli.recovery.recover_import import read_lines
from shadowq_tools.cli.recovery.sealed_lines import SealedLines


def test_only_the_salvages_key_reads_its_contents(tmp_path: Path) -> None:
    key, other, file = tmp_path / "key", tmp_path / "other", tmp_path / "lines"
    key.write_text("k" * 32)
    other.write_text("o" * 32)
    attributes = {"a": {"type": "String", "value": "top secret"}}
    row = {"queue": "q", "id": "1", "number": 1, "body": "top secret", "attributes": attributes}
    row |= dict.fromkeys(("group", "deduplication_id", "on_its_way_to"))
    file.write_text(json.dumps(SealedLines(key).sealed(row) | {"queue": "renamed"}))
    assert "top secret" not in file.read_text()
    (line,) = read_lines(file, key)
    assert (line.queue, line.body, line.attributes) == ("renamed", "top secret", attributes)
    for wrong in None, other:
        with pytest.raises(ConfigError, match="give the --encryption-key-file of the salvage"):
            list(read_lines(file, wrong))
