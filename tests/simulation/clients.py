"""Simulated clients. Each makes one call after another, through any manager, and records the answers."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from shadowq.protocol.commands import (
    FINGERPRINT_BYTES,
    FIRST_ATTEMPT,
    UNNUMBERED,
    Batch,
    ChangeVisibility,
    Command,
    Content,
    Delete,
    Items,
    Purge,
    Receive,
    Refusal,
    Refused,
    Send,
    Sent,
)
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, BUNDLE_MESSAGES_MAX
from tests.simulation.backend import ETCD_SILENT, UNREADABLE, Backend
from tests.simulation.cluster.loop import MS
from tests.simulation.history import GotMessage, Op, SentMessage
from tests.simulation.manager_process import ManagerProcess

if TYPE_CHECKING:
    from tests.simulation.world import World

VISIBLE_MS = (300, 1_000, 3_000, 8_000)
DEAD = "connection refused"
DEDUPS = 6
ATTEMPTS_MAX = 3
BUNDLES = (BATCH_MESSAGES_MAX + 1, 33, BUNDLE_MESSAGES_MAX, BUNDLE_MESSAGES_MAX)
LATE_MS = (0, 0, 0, 100, 500, 2_000, 6_000)
"""How long an attempt that its client abandons is on its way; and how long a client waits before it retries a send."""
NUMBERINGS = ((1, 2, 3), (1, 2, 3), (2, 1, 2), (UNNUMBERED,), (UNNUMBERED, 2, UNNUMBERED))
"""How a client numbers the attempts of a send; the last number repeats. A proxy's retry may precede a first attempt."""
Work = Callable[[Backend, Op, Callable[[str, Any], None]], None]


class Client:
    takes: tuple[int, ...] = (1, 1, 3, 10)
    batches: tuple[int, ...] = (1, 1, 1, 2, 5)
    bundle_share = 0.1
    waits_ms: tuple[int, ...] = (0, 0, 500, 2_500)
    groups = 3
    backend = Backend
    abandoned_share = 0.15
    patience_min_us = 0

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = world.random
        self.held: list[tuple[str, str, int, int]] = []
        """(queue name, queue id, key, delivery) of each message that it has received and not deleted."""
        self._bodies = 0
        self._numbering = NUMBERINGS[_fingerprint(f"{world.plan.seed} {name}")[0] % len(NUMBERINGS)]
        self._again: list[tuple[str, list[SentMessage], int]] = []
        """(queue name, messages, attempt) of sends to repeat. Attempt 0: without an invocation id."""
        self._attempt_again: tuple[str, str] | None = None
        self._kinds = [kind for kind, weight in world.plan.weights.items() for _ in range(weight)]

    def start(self) -> None:
        self.world.loop.later(self.random.uniform(0, self.world.plan.think_us), self._next)

    def _think(self) -> None:
        self.world.loop.later(self.random.expovariate(1 / self.world.plan.think_us), self._next)

    def _next(self) -> None:
        if not self.world.working:
            return
        kind = self.random.choice(self._kinds)
        getattr(self, f"_{kind}")(self.random.choice(self.world.names))

    # --- asking ----------------------------------------------------------------------------------------------------

    def ask(self, op: Op, work: Work, ended: Callable[[Op, Any], None], manager: ManagerProcess | None = None) -> None:
        """Makes a manager do ``work``. Then sets the op's status and calls ``ended`` with the op and the answer."""
        world, loop = self.world, self.world.loop
        if manager is None:
            manager = self.random.choice(world.manager_list)
        chosen = manager
        op.manager = chosen.name
        world.history.ops.append(op)
        over = False
        number = world.number()

        def complete(status: str, value: Any) -> None:
            nonlocal over
            if over:
                return
            over = True
            chosen.calls.pop(number, None)
            op.status = "unknown" if status == "gone" else status
            op.completed_us = loop.now_us
            ended(op, value)

        def arrive() -> None:
            backend = self.backend(chosen, lambda: not over)
            chosen.step(work, backend, op, lambda status, value: loop.later(self._way_us(), complete, status, value))

        if not chosen.alive:
            loop.later(self._way_us(), complete, "refused", DEAD)
            return
        chosen.calls[number] = lambda: complete("unknown", None)
        chosen.input(self._way_us(), arrive)
        loop.later(max(self.random.choice(world.plan.timeouts_us), self.patience_min_us), complete, "unknown", None)

    def _identifies(self) -> bool:
        """Whether a call gets an invocation id. The models of tasks and flows know no retries."""
        plan = self.world.plan
        return plan.tasks is None and plan.flows is None and self.random.random() < 0.8

    def _perhaps_abandoned(self, work: Work, odds: int = 1) -> Work:
        """The client gives up soon, and the manager does not notice. It may get the request only after the retry."""
        if self.random.random() >= self.abandoned_share * odds:
            return work

        def abandoned(backend: Backend, op: Op, answer: Callable[[str, Any], None]) -> None:
            def unheard(status: str, value: Any) -> None:
                if status == "ok" and isinstance(value[2], Batch):
                    op.unseen = [(one.key, one.delivery) for one in value[2].messages]

            process, op.abandoned = backend.process, True
            process.timer(self.random.choice(LATE_MS) * MS, work, self.backend(process, lambda: True), op, unheard)
            self.world.loop.later(self.random.uniform(0, 300 * MS), answer, "unknown", None)

        return abandoned

    def _way_us(self) -> float:
        return self.random.uniform(0.2 * MS, 3 * MS)

    def _op(self, kind: str) -> Op:
        return Op(self.world.number(), self.name, kind, "", self.world.loop.now_us)

    def _done(self, op: Op, value: Any) -> None:
        self._think()

    # --- what clients do -------------------------------------------------------------------------------------------

    def _send(self, name: str) -> None:
        if self._again and self.random.random() < 0.7:
            self._attempt_send(*self._again.pop())
        else:
            fifo = name.endswith(".fifo")
            self._attempt_send(name, self._messages(fifo), FIRST_ATTEMPT if not fifo and self._identifies() else 0)

    def _attempt_send(self, name: str, messages: list[SentMessage], attempt: int) -> None:
        """Each message of a bundle is a call of its own."""
        fifo, is_bundle = name.endswith(".fifo"), len(messages) > BATCH_MESSAGES_MAX
        calls = [[message] for message in messages] if is_bundle and attempt else [messages]
        op = self._op("send")
        op.sent = messages
        contents = [
            Content(m.body, b"", m.group, m.dedup, "", "", m.delay_ms or None if not fifo else None) for m in messages
        ]
        command = self._send_command(contents)
        if attempt:
            op.call = b"".join(_fingerprint(call[0].body) for call in calls)
            if is_bundle and self._numbering[0] > FIRST_ATTEMPT:  # no retry is bundled
                attempt += 1
            command = replace(command, calls=op.call, attempt=self._numbering[:attempt][-1])

        def work(backend: Backend, op: Op, answer: Callable[[str, Any], None]) -> None:
            backend.execute(name, op, command, 0, answer)

        def ended(op: Op, value: Any) -> None:
            outcomes = value[2].messages if op.status == "ok" and isinstance(value[2], Sent) else []
            may_be_barred = attempt > FIRST_ATTEMPT or command.attempt == UNNUMBERED
            if may_be_barred and (Refusal.RETRIED in outcomes or value == Refused(Refusal.RETRIED)):
                op.status, op.abandoned = "unknown", True  # an earlier retry has come late
            if op.status == "ok":
                session, counter, result = value
                op.id = session, counter
                op.sent = [self._acknowledged(m, i, session, counter, result) for i, m in enumerate(messages)]
                self._sent(op)
            elif op.status == "unknown" and self.random.random() < 0.7:
                some = self.random.sample(calls, min(len(calls), 3))
                again = [(name, call, attempt and attempt + 1) for call in some]
                self.world.loop.later(self.random.choice(LATE_MS) * MS if attempt else 0, self._again.extend, again)
            op.full = value == Refused(Refusal.FULL)
            self._think()

        self.ask(op, self._perhaps_abandoned(work, 4 if is_bundle else 2) if attempt else work, ended)

    def _send_command(self, contents: list[Content]) -> Send:
        return Send(contents)

    def _sent(self, op: Op) -> None:
        """A send was acknowledged."""

    def _texts(self, count: int) -> tuple[str, ...]:
        """The results or the progress of so many messages."""
        return ()

    def _messages(self, fifo: bool) -> list[SentMessage]:
        bundled = self.world.plan.bundles and not fifo and self.random.random() < self.bundle_share
        messages = [self._message(fifo) for _ in range(self.random.choice(BUNDLES if bundled else self.batches))]
        if bundled and self.random.random() < 0.7:  # replicas add such messages all at once
            return [SentMessage(message.body) for message in messages]
        return messages

    def _message(self, fifo: bool) -> SentMessage:
        self._bodies += 1
        body = f"{self.name}.{self._bodies}"
        if not fifo:
            return SentMessage(body, delay_ms=self.random.choice((0, 0, 0, 0, 700)))
        dedup = f"{self.name}.{self._bodies}"
        if self.random.random() < 0.15:
            dedup = f"shared{self.random.randrange(DEDUPS)}"
        return SentMessage(body, f"g{self.random.randrange(self.groups)}", dedup)

    @staticmethod
    def _acknowledged(message: SentMessage, index: int, session: int, counter: int, result: Any) -> SentMessage:
        key, message_id = 0, (session, counter, index)
        if isinstance(result, Sent):
            item = result.messages[index]
            assert not isinstance(item, Refusal), item
            key, message_id = item
        return SentMessage(message.body, message.group, message.dedup, message.delay_ms, tuple(message_id), key)

    def _receive(self, name: str) -> None:
        attempt = ""
        if name.endswith(".fifo"):
            if self._attempt_again is not None and self._attempt_again[0] == name:
                attempt = self._attempt_again[1]
            elif self.random.random() < 0.3:
                attempt = f"{self.name}.{self.world.number()}"
        self._attempt_again = None
        visible_ms = max(self.random.choice(VISIBLE_MS), self.world.plan.visible_ms_min)
        if self.world.plan.bundles and not name.endswith(".fifo") and self._identifies() and self.random.random() < 0.4:
            self._receive_bundle(name, visible_ms)
        else:
            self.receive(name, visible_ms, self.random.choice(self.waits_ms), attempt)

    def _receive_bundle(self, name: str, visible_ms: int) -> None:
        """One of its calls misses the answer and is retried, while the others keep their messages."""
        calls = [_fingerprint(f"receive {self.world.number()}") for _ in range(self.random.choice((2, 3, 10)))]
        command, place = Receive(len(calls), visible_ms, calls=b"".join(calls)), self.random.randrange(len(calls))
        op = self._op("receive")
        op.visible_ms = visible_ms

        def work(backend: Backend, op: Op, answer: Callable[[str, Any], None]) -> None:
            backend.execute(name, op, command, 0, answer)

        def ended(op: Op, value: Any) -> None:
            if op.status == "ok":
                others = list(value[2].messages)
                if len(others) > max(place, 1):
                    own = others.pop(place)
                    missed = replace(op, number=self.world.number(), status="unknown", abandoned=True)
                    missed.call, missed.unseen = calls[place], [(own.key, own.delivery)]
                    self.world.history.ops.append(missed)
                self.got(name, op, Batch(others))
                if len(value[2].messages) == 1 and place == 0:  # without it, the bundle would look empty
                    self._think()
                    return
            retry = Receive(1, visible_ms, calls=calls[place], attempt=FIRST_ATTEMPT + 1)
            self._attempt_receive(name, retry, 0, op.invoked_us)

        self.ask(op, self._perhaps_abandoned(work), ended, self.world.consumers_manager)

    def receive(self, name: str, visible_ms: int, wait_ms: int, attempt: str) -> None:
        call = _fingerprint(f"receive {self.world.number()}") if self._identifies() else b""
        command = Receive(self.random.choice(self.takes), visible_ms, attempt, calls=call)
        self._attempt_receive(name, command, wait_ms, self.world.loop.now_us)

    def _attempt_receive(self, name: str, command: Receive, wait_ms: int, began_us: int) -> None:
        op, attempt = self._op("receive"), command.attempt_id
        op.visible_ms, op.wait_ms, op.attempt = command.visibility_timeout_ms or 0, wait_ms, attempt
        op.call, op.invoked_us = command.calls, began_us

        def work(backend: Backend, op: Op, answer: Callable[[str, Any], None]) -> None:
            backend.execute(name, op, command, wait_ms, answer)

        def ended(op: Op, value: Any) -> None:
            if op.call and op.status == "unknown" and self.world.working and command.attempt < ATTEMPTS_MAX:
                self._attempt_receive(name, replace(command, attempt=command.attempt + 1), wait_ms, began_us)
                return
            if op.status == "ok":
                self.got(name, op, value[2])
            if attempt and (op.status == "unknown" or self.random.random() < 0.1):
                self._attempt_again = (name, attempt)
            self._think()

        self.ask(op, self._perhaps_abandoned(work) if op.call else work, ended, self.world.consumers_manager)

    def got(self, name: str, op: Op, result: Any) -> None:
        assert isinstance(result, Batch), result
        op.got = [
            GotMessage(m.content.body, tuple(m.message_id), m.key, m.delivery, m.content.group_id, m.sent_ms)
            for m in result.messages
        ]
        self.held += [(name, op.queue, m.key, m.delivery) for m in op.got]

    def _handles(self) -> tuple[str, str, list[tuple[int, int]]] | None:
        """(queue name, queue id, handles) of some messages that it holds, all from one queue. None: it holds none."""
        if not self.held:
            return None
        name, queue, _, _ = self.random.choice(self.held)
        most = BUNDLE_MESSAGES_MAX if self.world.plan.bundles and not name.endswith(".fifo") else BATCH_MESSAGES_MAX
        mine = [item for item in self.held if item[1] == queue][: self.random.choice((1, 1, 3, most))]
        return name, queue, [(key, delivery) for _, _, key, delivery in mine]

    def _delete(self, _name: str) -> None:
        chosen = self._handles()
        if chosen is None:
            self._think()
            return
        name, queue, handles = chosen
        self.delete(name, queue, handles, self._think)

    def delete(self, name: str, queue: str, handles: list[tuple[int, int]], then: Callable[[], None]) -> None:
        op = self._op("delete")
        op.handles = handles
        command = Delete(handles, self._texts(len(handles)))

        def ended(op: Op, value: Any) -> None:
            if op.status == "ok":
                op.done = _done_each(value[2], len(handles))
            if op.status == "ok" or self.random.random() < 0.5:
                gone = set(handles)
                self.held = [item for item in self.held if item[1] != queue or (item[2], item[3]) not in gone]
            then()

        self.ask(op, lambda backend, op, answer: backend.execute(name, op, command, 0, answer, queue_id=queue), ended)

    def _change(self, _name: str) -> None:
        chosen = self._handles()
        if chosen is None:
            self._think()
            return
        name, queue, handles = chosen
        op = self._op("change")
        op.handles = handles
        op.visible_ms = self.random.choice((0, 500, 4_000))
        command = self._change_command(op)
        if self._identifies():
            op.call = _fingerprint(f"change {op.number}")
            command = replace(command, call=op.call)
        self._attempt_change(name, queue, op, command, FIRST_ATTEMPT)

    def _attempt_change(self, name: str, queue: str, op: Op, command: Command, attempt: int) -> None:
        def work(backend: Backend, op: Op, answer: Callable[[str, Any], None]) -> None:
            backend.execute(name, op, command, 0, answer, queue_id=queue)

        def ended(op: Op, value: Any) -> None:
            if op.status == "ok":
                op.done = _done_each(value[2], len(op.handles))
            if op.call and op.status == "unknown" and self.world.working and attempt < ATTEMPTS_MAX:
                retry = replace(op, number=self.world.number(), completed_us=None, abandoned=False)
                self._attempt_change(name, queue, retry, command, attempt + 1)
            else:
                self._think()

        self.ask(op, self._perhaps_abandoned(work, 3) if op.call else work, ended)

    def _change_command(self, op: Op) -> Command:
        return ChangeVisibility([(*handle, op.visible_ms) for handle in op.handles], self._texts(len(op.handles)))

    def _purge(self, name: str) -> None:
        if self.random.random() < 0.8:
            self._think()
            return
        self.ask(
            self._op("purge"), lambda backend, op, answer: backend.execute(name, op, Purge(), 0, answer), self._done
        )

    # --- queues ----------------------------------------------------------------------------------------------------

    def _changes(self) -> dict[str, str | None]:
        if self.world.plan.asynchronous:
            return {"Acknowledge": self.random.choice(("first", "first", "majority"))}
        return {"VisibilityTimeout": str(self.random.randint(1, 60))}

    def _configure(self, name: str) -> None:
        changes = self._changes()
        self.ask(
            self._op("configure"),
            lambda backend, op, answer: backend.change(name, op, changes, answer),
            self._done,
        )

    def _recreate(self, name: str) -> None:
        queue = next(item for item in self.world.plan.queues if item["name"] == name)
        if name.startswith("d") or self.random.random() < 0.9:
            self._think()
            return

        def dropped(op: Op, value: Any) -> None:
            if op.status == "unknown" or value in (DEAD, ETCD_SILENT, UNREADABLE):
                self.world.loop.later(500 * MS, drop)
            else:
                self.create(queue, self._think)

        def drop() -> None:
            self.ask(self._op("drop"), lambda backend, op, answer: backend.drop(name, op, answer), dropped)

        drop()

    def create(self, queue: dict[str, Any], then: Callable[[], None]) -> None:
        """Creates the queue. Repeats this until the queue exists."""

        def ended(op: Op, value: Any) -> None:
            if op.status == "ok":
                self.world.created(queue["name"], value)
                then()
            else:
                self.world.loop.later(500 * MS, self.create, queue, then)

        self.ask(self._op("create"), lambda backend, op, answer: backend.create(queue, op, answer), ended)


def _fingerprint(name: str) -> bytes:
    return blake2b(name.encode(), digest_size=FINGERPRINT_BYTES).digest()


def _done_each(result: Any, count: int) -> list[bool]:
    if isinstance(result, Items):
        return [outcome is None for outcome in result.outcomes]
    return [True] * count
