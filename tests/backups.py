"""Runs ``shadowq backup`` and ``shadowq restore`` in the test's process, and an S3 server beside it."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import boto3
import pytest

from shadowq_tools.backup.repository import Repository
from shadowq_tools.backup.targets import DirectoryTarget
from shadowq_tools.cli import main

KEY = b"0123456789abcdef" * 4


def shadowq(*arguments: object, status: int = 0) -> Any:
    """The command's JSON; or, if it is to fail, its only line."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        found = main([*map(str, arguments), "--json"])
    assert found == status, err.getvalue()
    if status != 1:
        return json.loads(out.getvalue())
    (line,) = err.getvalue().splitlines()
    return line


class Place:
    """``cluster``: the options that name one."""

    def __init__(self, folder: Path, *cluster: object) -> None:
        self.path = folder / "backups"
        self._where = [str(self.path)]
        self.key_file = folder / "backup.key"
        self.key_file.write_bytes(KEY)
        self.cluster = cluster

    def in_bucket(self, url: str, endpoint: str) -> None:
        self._where = [url, "--s3-endpoint", endpoint]

    @property
    def options(self) -> list[str]:
        return [*self._where, "--key-file", str(self.key_file)]

    @property
    def repository(self) -> Repository:
        return Repository(DirectoryTarget(self.path), KEY)

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.path.rglob("*") if path.is_file()}

    def backup(self, action: str, *more: object, status: int = 0) -> Any:
        cluster = self.cluster if action in {"create", "run"} else ()
        return shadowq("backup", action, *self.options, *cluster, *more, status=status)

    def restore(self, *more: object, status: int = 0) -> Any:
        return shadowq("restore", *self.options, *self.cluster, *more, status=status)


@contextmanager
def s3_server() -> Iterator[Any]:
    """A client of moto's server. The environment has credentials for all other clients."""
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("AWS_ACCESS_KEY_ID", "x")
            patch.setenv("AWS_SECRET_ACCESS_KEY", "x")
            endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
            yield boto3.Session().client("s3", region_name="us-east-1", endpoint_url=endpoint)
    finally:
        server.stop()
