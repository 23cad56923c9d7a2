"""Clients that also change the number of shards. Each of their batches is for one shard."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from shadowq.protocol.commands import Content
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX
from tests.simulation.clients import Client
from tests.simulation.drain import Drainer
from tests.simulation.history import SentMessage
from tests.simulation.plan import SIZES
from tests.simulation.shards.backend import KEYS_PER_SHARD, ShardsBackend
from tests.simulation.tasks.clients import TaskClient
from tests.simulation.tasks.queues import TASK_SIZES


class ShardsClient(Client):
    backend = ShardsBackend
    groups = 5
    sizes: Mapping[str, tuple[str, ...]] = SIZES

    def _messages(self, fifo: bool) -> list[SentMessage]:
        """Deduplication holds within a group, so each group has ids of its own. Bodies differ in size."""
        messages = super()._messages(fifo)
        group = messages[0].group
        messages = [replace(one, body=one.body + "é" * self.random.choice((0, 0, 2, 10))) for one in messages]
        return [replace(one, group=group, dedup=one.dedup.replace("shared", f"shared.{group}.")) for one in messages]

    def _handles(self) -> tuple[str, str, list[tuple[int, int]]] | None:
        chosen = super()._handles()
        return chosen and (chosen[0], chosen[1], _of_one_shard(chosen[2]))

    def delete(self, name: str, queue: str, handles: list[tuple[int, int]], then: Callable[[], None]) -> None:
        super().delete(name, queue, _of_one_shard(handles), then)

    def _reshard(self, name: str) -> None:
        if name.endswith(".fifo") or self.random.random() < 0.5:
            self._think()
        else:
            self.reshard(name, self._think)

    def reshard(self, name: str, then: Callable[[], None]) -> None:
        changes: dict[str, str | None] = {"Shards": self.random.choice("11234"), "MaxShards": None}
        if self.random.random() < 0.2:
            changes |= {"MaxShards": "4", "ShardMessageRate": "3"}
        first = next(queue["attributes"] for queue in self.world.plan.queues if queue["name"] == name)
        changes |= {size: self.random.choice(values) for size, values in self.sizes.items() if size in first}
        self.ask(
            self._op("configure"),
            lambda backend, op, answer: backend.change(name, op, changes, answer),
            lambda *_: then(),
        )


class ShardsTaskClient(TaskClient, ShardsClient):
    sizes = TASK_SIZES

    def _options(self, content: Content) -> dict[str, object]:
        """Every other call to a standard queue asks for nothing that needs the home shard."""
        asked = super()._options(content)
        if self._fifo or not self.world.plan.shards or self.world.loop.now_us % 2:
            return asked
        if "unique-key" in asked:
            asked["unique-key"] = f"{ANY_SHARD_KEY_PREFIX}{asked['unique-key']}"
        return {option: value for option, value in asked.items() if option != "name"}


class ShardsDrainer(ShardsClient, Drainer):
    pass


def _of_one_shard(handles: list[tuple[int, int]]) -> list[tuple[int, int]]:
    return [handle for handle in handles if handle[0] // KEYS_PER_SHARD == handles[0][0] // KEYS_PER_SHARD]
