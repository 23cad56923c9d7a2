"""A certificate that OpenSSL accepts also serves gRPC, and reports its end."""

from __future__ import annotations

import asyncio
import codecs
import time
from pathlib import Path
from unittest.mock import Mock

import grpc

from distribution_manager.frontends.grpc.server import GrpcServer
from shadowq.net.certificates import file_end_s
from shadowq.protocol.addresses import Address
from tests.certificates import certify, make_authority


async def test_files_with_byte_order_marks(tmp_path: Path) -> None:
    make_authority(tmp_path)
    certify(tmp_path, "own")
    chain, key, authority = tmp_path / "own.pem", tmp_path / "own.key", (tmp_path / "ca.pem").read_bytes()
    chain.write_bytes(codecs.BOM_UTF8 + chain.read_bytes() + codecs.BOM_UTF8 + authority)
    key.write_bytes(codecs.BOM_UTF8 + key.read_bytes())
    server = GrpcServer(Mock(), 10)
    server.load_certificate(chain, key)
    port = await server.start(Address("127.0.0.1", 0))
    try:
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", grpc.ssl_channel_credentials(authority)) as channel:
            await asyncio.wait_for(channel.channel_ready(), 30)
    finally:
        await server.shutdown(0)
    assert file_end_s(chain) > time.time()
