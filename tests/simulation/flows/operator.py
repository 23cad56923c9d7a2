"""An operator who redrives, repairs and restores, and who deletes and replaces the targets of a queue.

Model: one act after another, through any manager, with the commands of service/redrive_runner.py and
service/browser.py. After the faults it only ends what it has begun, and sees to it that the policy names a queue that
exists.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.limits import MESSAGES_PER_ACCEPT_MAX
from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from distribution_manager.service.redrive_runner import BATCH_MAX
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import Accept, Act, Command, OutboxMessage, Received, Redrive, Repair, ShardKey
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS
from tests.simulation.flows.queues import FlowPlan, policy
from tests.simulation.flows.restorer import Restorer
from tests.simulation.history import MessageId, Op

if TYPE_CHECKING:
    from tests.simulation.world import World

PAUSE_US = 150 * MS
RESTORES_MAX = 2
REDRIVE_STEPS_MAX = 8


def browse(world: World, queue: QueueMetadata, count: Callable[[], int], *, contents: bool) -> list[Received]:
    """Any replica answers, so what it shows may be over."""
    node = world.random.choice(world.node_list)
    replica = node.core.replicas.get(queue.home) if node.alive and not node.paused else None
    if replica is None or replica.installing or replica.quarantined:
        return []
    if getattr(replica.store, "damaged", False):  # only the node's own steps can handle a corrupt store
        return []
    try:
        page = replica.machine.page(Browse(0, Cursor(), Filter(), count(), contents), replica.shard_ms(node.now()))
    except DamagedError as error:  # as in NodeDriver.query: the node answers 503
        node.core.repairs.met(error)
        return []
    finally:
        node.core._pending.touch(replica)  # its cache of pages has changed
    return [one.message for one in page.found]


class Operator(Client):
    def __init__(self, world: World, flows: FlowPlan) -> None:
        super().__init__(world, "operator")
        self.found: dict[tuple[ShardKey, int], MessageId] = {}
        """By key: the messages that it has looked at."""
        self.restorers: list[Restorer] = []
        self.at_rest = False
        self._flows = flows
        self._targets = [queue for queue in world.plan.queues if queue["name"] != flows.queue]

    def start(self) -> None:
        self.world.loop.later(self._flows.hoards_us, self._think)

    def _think(self) -> None:
        self.world.loop.later(self.random.uniform(0, 2 * PAUSE_US), self._next)

    def _next(self) -> None:
        queues = {queue.name: queue for queue in self.world.metadata().values()}
        if self.world.working:
            getattr(self, f"_act_{self.random.choice(self._flows.acts)}")(queues)
            return
        named = redrive_policy(queues[self._flows.queue].attributes.get("RedrivePolicy", ""))
        self.at_rest = named is None or named[0] in queues
        if self.at_rest:
            self._think()  # a change that it has given up may still be carried out
        else:
            self.random.choice((self._act_recreate, self._act_replace))(queues)

    def _call(self, queue: QueueMetadata, command: Command, ended: Callable[[Op, Any], None]) -> None:
        self.ask(
            self._op("repair"),
            lambda backend, op, answer: backend.execute(queue.name, op, command, 0, answer, queue_id=queue.queue_id),
            ended,
        )

    def _two(self, queues: dict[str, QueueMetadata]) -> tuple[QueueMetadata, str]:
        """A queue, and the name of another, which may be missing."""
        names = [self._flows.queue, *self._flows.dead_letter_queues]
        source = self.random.choice([name for name in (*names[:2], *names) if name in queues])
        return queues[source], self.random.choice([name for name in names if name != source])

    # --- targets ---------------------------------------------------------------------------------------------------

    def _act_drop(self, queues: dict[str, QueueMetadata]) -> None:
        named = redrive_policy(queues[self._flows.queue].attributes.get("RedrivePolicy", "")) or ("", 0)
        names = [queue["name"] for queue in self._targets if queue["name"] in queues]
        if names:
            self._drop(queues[named[0] if named[0] in names and self.random.random() < 0.5 else self._one_of(names)])
        else:
            self._think()

    def _one_of(self, names: list[str]) -> str:
        return self.random.choice(names)

    def _drop(self, queue: QueueMetadata) -> None:
        if self.world.is_deleted(queue.home):
            self._think()
            return
        self.ask(
            self._op("drop"),
            lambda backend, op, answer: backend.drop(queue.name, op, answer, queue.queue_id),
            lambda *_: self.world.loop.later(100 * MS, self._drop, queue),
        )

    def _act_recreate(self, queues: dict[str, QueueMetadata]) -> None:
        missing = [queue for queue in self._targets if queue["name"] not in queues]
        if missing:
            self.create(self.random.choice(missing), self._think)
        else:
            self._think()

    def _act_replace(self, queues: dict[str, QueueMetadata]) -> None:
        """The policy names another queue, the queue itself, or none."""
        name = self._flows.queue
        target = self._one_of([*3 * [one for one in self._flows.dead_letter_queues if one in queues], name, ""])
        changes = {"RedrivePolicy": policy(target, self.random.choice((1, 2))) if target else None}
        self.ask(
            self._op("configure"), lambda backend, op, answer: backend.change(name, op, changes, answer), self._done
        )

    # --- redrive ---------------------------------------------------------------------------------------------------

    def _act_redrive(self, queues: dict[str, QueueMetadata]) -> None:
        source, target = self._two(queues)
        batch = BATCH_MAX if self._flows.large else self.random.choice((1, 5, BATCH_MAX))
        command = Redrive(f"task{self.world.number()}", batch, self._one_of(["", target]))
        self._redrive(source, command, self.random.randint(1, REDRIVE_STEPS_MAX))

    def _redrive(self, source: QueueMetadata, command: Redrive, steps: int) -> None:
        def ended(op: Op, value: Any) -> None:
            if op.status == "ok" and value[2].remaining and steps > 1 and self.world.working:
                self._redrive(source, replace(command, after=value[2].through), steps - 1)
            else:
                self._think()

        self._call(source, command, ended)

    # --- repair ----------------------------------------------------------------------------------------------------

    def _browse(self, queue: QueueMetadata, messages_max: int, *, contents: bool) -> list[Received]:
        def count() -> int:
            return messages_max if self._flows.large else self.random.choice((1, 5, messages_max))

        found = browse(self.world, queue, count, contents=contents)
        self.found |= {(queue.home, one.key): one.message_id for one in found}
        return found

    def _repair(self, queues: dict[str, QueueMetadata], act: Act) -> None:
        source, target = self._two(queues)
        handles = [(one.key, one.delivery) for one in self._browse(source, EXPIRE_PER_ENTRY_MAX, contents=False)]
        job = f"job{self.world.number()}" if act is Act.RELEASE else ""
        self._call(source, Repair(act, handles, target if act is Act.MOVE else "", job), self._done)

    def _act_move(self, queues: dict[str, QueueMetadata]) -> None:
        self._repair(queues, Act.MOVE)

    def _act_remove(self, queues: dict[str, QueueMetadata]) -> None:
        self._repair(queues, Act.DELETE)

    def _act_release(self, queues: dict[str, QueueMetadata]) -> None:
        self._repair(queues, Act.RELEASE)

    def _act_copy(self, queues: dict[str, QueueMetadata]) -> None:
        """The step is sent twice, as if its answer had been lost."""
        source, target = self._two(queues)
        found = sorted(self._browse(source, MESSAGES_PER_ACCEPT_MAX, contents=True), key=lambda one: one.key)
        copies = [
            OutboxMessage(one.key, one.message_id, replace(one.content, task=None), 0, target, redriven=True)
            for one in found
        ]
        command = Accept(f"copy/{source.home}/job{self.world.number()}", copies)
        if target in queues:
            self._call(queues[target], command, lambda *_: self._call(queues[target], command, self._done))
        else:
            self._think()

    # --- restore ---------------------------------------------------------------------------------------------------

    def _act_restore(self, queues: dict[str, QueueMetadata]) -> None:
        """Of the queue, with all of its targets or with some."""
        if len(self.restorers) < (1 if self._flows.large else RESTORES_MAX) and self.world.cluster.available:
            share = self.random.choice((0.3, 1))
            targets = [queues[queue["name"]] for queue in self._targets if self.random.random() < share]
            self.restorers.append(Restorer(self.world, [queues[self._flows.queue], *targets]))
        self._think()
