"""Files are loaded again when they change. Contents that are not valid change nothing."""

from __future__ import annotations

from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from shadowq.net.watched_files import WatchedFiles
from shadowq.protocol.errors import ConfigError


class Number:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.loads = 0
        self.value = 0

    def load(self) -> None:
        self.loads += 1
        self.value = int(self.path.read_text())


@pytest.fixture
def number(tmp_path: Path) -> Number:
    (tmp_path / "number").write_text("1")
    return Number(tmp_path / "number")


def replace(path: Path, text: str) -> None:
    """By another file, so that the change is visible however fast it comes."""
    new = path.with_suffix(".new")
    new.write_text(text)
    new.replace(path)


def test_only_changed_files_are_loaded_again_and_all_on_demand(number: Number) -> None:
    files = WatchedFiles()
    files.add("number-file", number.load, number.path)
    assert number.value == 1
    files.reload_changed()
    assert number.loads == 1
    replace(number.path, "2")
    files.reload_changed()
    assert (number.value, number.loads) == (2, 2)
    files.reload()
    assert number.loads == 3


def test_an_invalid_file_is_reported_once_and_tried_again(number: Number, caplog: pytest.LogCaptureFixture) -> None:
    files = WatchedFiles()
    files.add("number-file", number.load, number.path)
    registry = CollectorRegistry()
    registry.register(files)
    replace(number.path, "two\nor three")
    for _ in range(3):
        files.reload_changed()
    (record,) = caplog.records
    assert record.getMessage().startswith("number-file: reload failed, using nothing new from it: invalid literal")
    assert (number.value, number.loads) == (1, 4)
    assert registry.get_sample_value("shadowq_files_refused") == 1
    number.path.unlink()
    files.reload_changed()
    assert "No such file" in caplog.records[-1].getMessage()
    replace(number.path, "2")
    files.reload_changed()
    assert number.value == 2
    assert registry.get_sample_value("shadowq_files_refused") == 0


def test_an_invalid_file_is_refused_at_the_start(number: Number) -> None:
    replace(number.path, "x\ny")
    with pytest.raises(ConfigError, match=r"^number-file: invalid literal") as raised:
        WatchedFiles().add("number-file", number.load, number.path)
    assert "\n" not in str(raised.value)
