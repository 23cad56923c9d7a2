"""Buckets that refuse newer checksums, answer 404 to the delete of a missing object, or cut downloads off."""

from __future__ import annotations

import asyncio
import base64
import hashlib

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shadowq_tools.backup.bucket import DOWNLOAD_ATTEMPTS_MAX, BucketTarget
from shadowq_tools.backup.errors import BackupError


@pytest.fixture(autouse=True)
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "local")


def refusal(status: int, code: str) -> web.Response:
    return web.Response(status=status, text=f"<Error><Code>{code}</Code></Error>")


async def test_a_store_like_googles() -> None:
    objects = {}

    async def store(request: web.BaseRequest) -> web.Response:
        if "Expect" in request.headers:
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        body = await request.read()
        if any("checksum" in name.lower() for name in request.headers):
            return refusal(400, "InvalidArgument")
        if request.method == "PUT":
            assert base64.b64decode(request.headers["Content-MD5"]) == hashlib.md5(body).digest()
            objects[request.path] = body
        if request.path not in objects:
            return refusal(404, "NoSuchKey" if request.path.startswith("/kept/") else "NoSuchBucket")
        return web.Response(body=objects[request.path] if request.method == "GET" else b"")

    def use(url: str) -> None:
        target = BucketTarget("s3://kept", url)
        target.remove("lock")
        target.put("lock", b"mine")
        assert target.get("lock") == b"mine"
        with pytest.raises(BackupError, match="create the bucket"):
            BucketTarget("s3://absent", url).remove("lock")

    async with RawTestServer(store) as server:
        await asyncio.to_thread(use, str(server.make_url("")))


async def test_a_broken_download_is_retried_but_not_for_ever() -> None:
    bodies = iter([b"wh"] * (2 * DOWNLOAD_ATTEMPTS_MAX - 1) + [b"whole"])

    async def store(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": "5"})
        response.force_close()
        await response.prepare(request)
        await response.write(next(bodies))
        return response

    async with RawTestServer(store) as server:
        target = BucketTarget("s3://kept", str(server.make_url("")))
        with pytest.raises(BackupError, match="broke off"):
            await asyncio.to_thread(target.get, "chunk")
        assert await asyncio.to_thread(target.get, "chunk") == b"whole"
