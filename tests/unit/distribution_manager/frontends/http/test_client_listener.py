"""On uvloop, as in production."""

import asyncio
import errno
import socket
from contextlib import ExitStack

import pytest
import uvloop

from distribution_manager.frontends.http.listener import Address, Listener


class Kept(asyncio.Protocol):
    def __init__(self, transports):
        self.connection_made = transports.append


def with_listener(test):
    async def run():
        transports = []
        listener = Listener(lambda: Kept(transports), None, 1.0)
        await listener.bind(Address("127.0.0.1", 0), shared=False)
        address = listener.sockets[0].getsockname()
        with ExitStack() as stack:
            stack.callback(listener.close)
            stack.callback(lambda: [one.abort() for one in transports])
            await test(listener, lambda: stack.enter_context(socket.create_connection(address)), transports)

    uvloop.run(run())


def test_waiting_connections_do_not_each_need_a_round_of_the_loop():
    async def test(listener, connect, transports):
        listener.start(128)
        for _ in range(100):
            connect()
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(transports) == 100
        assert transports[0].get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    with_listener(test)


def test_connections_are_refused_before_the_start_and_after_the_end():
    async def test(listener, connect, _):
        with pytest.raises(ConnectionRefusedError):
            connect()
        listener.start(128)
        connect()
        listener.close()
        with pytest.raises(ConnectionRefusedError):
            connect()

    with_listener(test)


def test_it_goes_on_after_a_want_of_file_descriptors(monkeypatch, caplog):
    def fail(_):
        monkeypatch.undo()
        raise OSError(errno.EMFILE, "Too many open files")

    async def test(listener, connect, transports):
        monkeypatch.setattr(socket.socket, "accept", fail)
        listener.start(128)
        connect()
        while not transports:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert "cannot accept clients" in caplog.text

    with_listener(test)
