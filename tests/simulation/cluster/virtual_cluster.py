"""The cluster of the unit tests: messages take a fixed time, and clients ask and are answered."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from distribution_manager.core.etcd.records import encode_record, meta_key
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.core.request import Request
from shadowq.protocol.commands import Command, Result, Summary
from shadowq.protocol.versions import NEWEST
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD, Cluster
from tests.simulation.cluster.loop import MS

GIVE_UP_MS = 1_000
"""When the sender of a request to etcd or for a copy notices that it is lost."""
Answer = tuple[Verdict, Result | None, Summary | None]


class World(Cluster):
    """Nodes a, b and c hold the queue; ``spares`` are further nodes. The managers are m1, m2, ...

    ``sent``: (source, target, message) of all that was sent. ``deaf``: nodes whose links are up but carry nothing.
    ``loses``: takes (source, target, message) and says whether the message is lost.
    """

    def __init__(
        self,
        managers: int = 1,
        name: str = "q",
        delays: dict[tuple[str, str], int] | None = None,
        promotion: PromotionConfig = PromotionConfig(),  # noqa: B008 - frozen
        *,
        spares: str = "",
        heal_after_ms: int = 0,
        version: int = NEWEST,
    ) -> None:
        self.deaf: set[str] = set()
        self.loses: Callable[[str, str, object], bool] = lambda source, target, message: False
        self.sent: list[tuple[str, str, object]] = []
        names = [f"m{number + 1}" for number in range(managers)]
        super().__init__(
            [*"abc", *spares],
            names,
            [*"abc"],
            name,
            delays=delays,
            promotion=promotion,
            heal_after_ms=heal_after_ms,
            version=version,
        )

    def carry(
        self,
        source: str,
        target: str,
        message: object,
        arrive: Callable[..., object],
        lost: Callable[..., object] | None = None,
    ) -> None:
        self.sent.append((source, target, message))

        def heard() -> None:
            if message is None or target == "disk" or not self.deaf & {source, target}:
                arrive()

        if message is None or not self.loses(source, target, message):
            super().carry(source, target, message, heard, lost)
        elif lost is not None:
            self.loop.later(GIVE_UP_MS * MS, lost)

    def transactions(self, manager: str) -> int:
        """How many transactions the manager has sent to etcd."""
        return sum(way[:2] == (manager, "etcd") for way in self.sent)

    def put(self, key: str, value: bytes) -> None:
        """Writes a key into etcd and waits until the managers know."""
        self.write_key(key, value)
        self.run(10)

    # --- the queue

    @property
    def members(self) -> str:
        return "".join(sorted(replica.node for replica in self.record.replicas))

    def set_factor(self, factor: int) -> None:
        self.write_key(meta_key(QUEUE_ID), encode_record(msgspec.structs.replace(self.queue, shadow_factor=factor)))

    def replace_store(self, node: str) -> None:
        """The node comes back with an empty store."""
        self.crash(node)
        self.nodes[node].store = self.nodes[node].new_store()
        self.start(node)

    # --- clients

    def submit(self, command: Command | None, wait_ms: int = 0, manager: str = "m1") -> list[Answer]:
        """Returns a list that the answer is put into."""
        answers: list[Answer] = []

        def answered(_: Request, verdict: Verdict, result: Result | None, summary: Summary | None) -> None:
            answers.append((verdict, result, summary))

        one = self.managers[manager]
        one.input_now(one.submit, SHARD, command, wait_ms, answered)
        return answers

    def ask(self, command: Command | None, wait_ms: int = 0, manager: str = "m1", within_ms: int = 2_000) -> Answer:
        answers = self.submit(command, wait_ms, manager)
        end_ms = self.ms + within_ms
        while not answers and self.ms < end_ms:
            self.run(1)
        assert len(answers) == 1, f"{command} was not answered within {within_ms} ms: {answers}"
        return answers[0]
