"""What a node's store costs per message, if messages stay in the queue and if they are deleted soon.

    python -m benchmarks.backlog [--messages 100000] [--body 512] [--directory DIR]

One process does what a node does, without a network: it appends entries of 20 messages, applies them, and writes them
to a LogStore. Prints bytes written to disk per byte of a body (of /proc/self/io, so the directory must be on a real
disk), and CPU time per message. The last lines are for opening the store again, and for emptying the queue.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.measuring import python_build
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.storage.log_store import LogStore
from shadowq.now import Now
from shadowq.protocol.commands import Command, Content, Delete, Entry, Operation, Receive, Send, Session, encode
from shadowq.protocol.commands import shard_key as key_of
from shadowq.protocol.limits import LOG_RETAINED_BYTES_DEFAULT
from shadowq.protocol.node_messages import LOG_START, Append, Fence, Hello, Position, Token
from shadowq.protocol.versions import NEWEST, OLDEST

SHARD = key_of(7, 0)
TOKEN = Token(1, 1)
ENTRY_MESSAGES = 20
CHANCE = random.Random(1)


class Node:
    """A node's core and its store. Each entry is written on its own."""

    def __init__(self, path_dir: Path) -> None:
        self.store = LogStore(path_dir)
        self.core = NodeCore(NodeConfig("a", "r", "c", LOG_RETAINED_BYTES_DEFAULT), self.store)
        self.now = Now(int(time.monotonic() * 1000), int(time.time() * 1000))
        self.core.connected(1, Hello(OLDEST, "c", "m", 1, "r", NEWEST), self.now)
        record = next(iter(self.store.read_records()), None)
        self.last = LOG_START if record is None else record.last
        self.counter = (self.last.seq + 1) * ENTRY_MESSAGES
        self.core.receive(1, [Fence(SHARD, TOKEN)], self.now)
        self.write()

    def write(self) -> None:
        batch = self.core.take_batch()
        self.store.write(batch.writes)
        self.core.written(batch)

    def do(self, commands: list[Command]) -> None:
        seq = self.last.seq + 1
        operations = [Operation(0, self.counter + number, command) for number, command in enumerate(commands)]
        entry = Entry(1, seq, self.now.clock_ms, [Session(3, self.counter)], operations, attempt=1)
        self.counter += len(commands)
        self.core.receive(1, [Append(SHARD, TOKEN, self.last, [encode(entry)], seq, want_results=False)], self.now)
        self.last = Position(1, seq, 1)
        self.write()

    @property
    def messages(self) -> int:
        return self.core.replicas[SHARD].machine.messages()

    def send(self, body_bytes: int) -> None:
        self.do([Send([Content(CHANCE.randbytes(body_bytes // 2).hex())]) for _ in range(ENTRY_MESSAGES)])

    def delete(self, keys: range) -> None:
        """Receives the oldest messages and deletes them."""
        self.do([Receive(10) for _ in range(0, len(keys), 10)])
        self.do([Delete([(key, 1)]) for key in keys])


def written_bytes() -> int:
    fields = dict(line.split(": ") for line in Path("/proc/self/io").read_text("ascii").splitlines())
    return int(fields["write_bytes"])


def measure(name: str, count: int, body_bytes: int, work: Callable[[], None]) -> None:
    before_bytes, before_s = written_bytes(), time.process_time()
    work()
    spent_us = (time.process_time() - before_s) / count * 1e6
    per_byte = (written_bytes() - before_bytes) / (count * body_bytes)
    print(f"{name:36} {spent_us:6.1f} µs per message   {per_byte:5.2f} bytes written per byte of a body")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--body", type=int, default=512, help="bytes")
    parser.add_argument("--directory", type=Path, help="where to write; a temporary directory by default")
    options = parser.parse_args()
    count, body_bytes = options.messages // ENTRY_MESSAGES * ENTRY_MESSAGES, options.body
    starts = range(1, count, ENTRY_MESSAGES)
    with tempfile.TemporaryDirectory(dir=options.directory) as folder:
        node = Node(Path(folder) / "soon")

        def keep_up() -> None:
            for first in starts:
                node.send(body_bytes)
                node.delete(range(first, first + ENTRY_MESSAGES))

        measure("sent, received and deleted at once", count, body_bytes, keep_up)
        node.store.close()
        node = Node(Path(folder) / "backlog")
        measure("sent, and they stay", count, body_bytes, lambda: [node.send(body_bytes) for _ in starts] and None)
        assert node.messages == count, "they do not stay"
        measure("closing", count, body_bytes, node.store.close)
        print(f"{node_bytes(Path(folder) / 'backlog') / (count * body_bytes):.2f} bytes on disk per byte of a body")
        reopened: list[Node] = []
        measure("opened again", count, body_bytes, lambda: reopened.append(Node(Path(folder) / "backlog")))
        (node,) = reopened

        def empty() -> None:
            for first in starts:
                node.delete(range(first, first + ENTRY_MESSAGES))

        measure("received and deleted later", count, body_bytes, empty)
        assert node.messages == 0, "they are not deleted"
        node.store.close()
        print(f"{node_bytes(Path(folder) / 'backlog') / (count * body_bytes):.2f} bytes on disk per byte of a body")


def node_bytes(path_dir: Path) -> int:
    return sum(path.stat().st_size for path in path_dir.iterdir() if path.name != "reserve")


if __name__ == "__main__":
    print(python_build())
    main()
