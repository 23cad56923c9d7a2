"""Requests from one process to another."""

from __future__ import annotations

from pathlib import Path

from shadowq_tools.local_cluster.requests import REQUESTS_FOLDER, ControlRequest, pending_requests


def test_requests_are_read_as_written(tmp_path: Path) -> None:
    (tmp_path / REQUESTS_FOLDER).mkdir()
    requests = [
        ControlRequest("add", "eu-west-1"),
        ControlRequest("remove", "r1"),
        ControlRequest("restart", "node-a.b"),
    ]
    for request in requests:
        request.path(tmp_path).touch()
    (tmp_path / REQUESTS_FOLDER / "unknown").touch()
    assert pending_requests(tmp_path) == requests
    assert not (tmp_path / REQUESTS_FOLDER / "unknown").exists()
