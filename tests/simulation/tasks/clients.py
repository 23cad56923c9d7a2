"""Clients that use all that tasks offer, and one that lets their queue run empty at the end."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from shadowq.protocol.commands import Cancel, Command, Content, Describe, Report, Send, Submit, encode
from shadowq.protocol.ids import message_id
from shadowq.protocol.task_options import options_of
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, Course, WorkReport
from tests.simulation.backend import Backend
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.history import Op, SentMessage
from tests.simulation.shards.backend import ShardsBackend
from tests.simulation.tasks.queues import BACKOFF_MS_MAX, LIMITS, NOTICES, SCHEDULE, SNOOZE_MS_MAX, TaskPlan, draw_rules

if TYPE_CHECKING:
    from tests.simulation.world import World

REFERENCES_RECENT = 12
WORKFLOW_REFERENCES = 5
CLOSING_STEP_US = 3 * SECOND


class TaskClient(Client):
    """It sends more than it receives: order matters only in a backlog."""

    takes = (1, 1, 1, 2, 4)
    batches = (1, 1, 3, 7)
    waits_ms = (0, 0, 0, 500)
    groups = 12

    def __init__(self, world: World, name: str, tasks: TaskPlan) -> None:
        super().__init__(world, name)
        self._tasks = tasks
        self._fifo = tasks.queue.endswith(".fifo")
        self._began_us = world.loop.now_us
        self._references = [("nobody", "")]
        """(id or name, group) of what it has sent."""
        self._awaited: set[tuple[str, str]] = set()
        """What the batch waits for so far. Managers refuse a FIFO batch in which a later message has such a name."""

    @property
    def _plain(self) -> bool:
        phase_us = self._tasks.phase_us
        return phase_us > 0 and (self.world.loop.now_us - self._began_us) // phase_us % 2 == 0

    def _wants(self, feature: str, share: float) -> bool:
        return feature in self._tasks.features and not self._plain and self.random.random() < share

    # --- sending ---------------------------------------------------------------------------------------------------

    def _message(self, fifo: bool) -> SentMessage:
        """One tenant sends most messages. Some tenants send only one."""
        message = super()._message(fifo)
        fair = "FairQueue" not in self.world.plan.queues[-1]["attributes"]
        if "tenants" not in self._tasks.features or (self._plain and fair):
            return message
        return replace(message, group=self.random.choice(("", "big", "big", "big", "big", "small", message.body)))

    def _send_command(self, contents: list[Content]) -> Send:
        if len(contents) > max(self.batches):
            return Send(contents)  # a message that asks for something is never bundled
        self._awaited.clear()
        step = -1 if not self._fifo and self.random.random() < 0.3 else 1  # backwards, names refer to later entries
        contents = [self._with_attributes(content) for content in contents[::step]][::step]
        return (Submit if any(content.task for content in contents) else Send)(contents)

    def _with_attributes(self, content: Content) -> Content:
        asked = {} if self._plain or self.random.random() < 0.2 else self._options(content)
        attributes = [(f"shadowq.{name}", "String", str(value)) for name, value in asked.items()]
        if event := self.random.choice(("", "", "paid", "paid.late", "refund.part")):
            attributes.append(("event", "String", event))
        return replace(content, attributes=encode(attributes) if attributes else b"", task=options_of(attributes))

    def _options(self, content: Content) -> dict[str, object]:
        random, unix_s = self.random, (EPOCH_MS + self.world.loop.now_us // MS) / 1_000
        name, delay_s = f"n{self.world.number()}", 0.0
        asked: dict[str, object] = {}
        if self._wants("priority", 0.7):
            asked["priority"] = random.randint(1, 5)
        if self._wants("delay", 0.25) and not content.delay_ms:
            delay_s = random.choice((0.3, 2, 5))
            asked |= random.choice(({"delay-seconds": delay_s}, {"delay-until": unix_s + delay_s}))
        if self._wants("deadline", 0.25):
            asked["expires-at"] = unix_s + delay_s + random.choice((0.3, 1.5, 5))
        if self._wants("unique", 0.25):
            asked["unique-key"] = f"u{random.randrange(3)}"
        if self._wants("exclusive", 0.15):
            asked["unique-key"] = f"{EXCLUSIVE_KEY_PREFIX}u{random.randrange(2)}"
        if self._wants("reply", 0.3):
            asked["reply-to"] = NOTICES
        if self._wants("after", 0.3):
            recent = self._references[-(WORKFLOW_REFERENCES if self.world.plan.workflows else REFERENCES_RECENT) :]
            near = [one for one in recent if one[1] == content.group_id] or recent
            asked["after"] = ",".join(reference for reference, _ in random.choices(near, k=random.randint(1, 2)))
            self._awaited.update((one, content.group_id) for one in str(asked["after"]).split(","))
        elif not (self._fifo and self._tasks.phase_us) and random.random() < 0.1:
            # it waits for nothing, so only FIFO order could make a cycle
            name = name if self._fifo and ("again", content.group_id) in self._awaited else "again"
        self._references.append((name, content.group_id))
        return asked | {"name": name}

    def _sent(self, op: Op) -> None:
        last = op.sent[-1]
        assert last.message_id is not None
        self._references.append((message_id(*last.message_id), last.group))

    # --- other calls -----------------------------------------------------------------------------------------------

    def _texts(self, count: int) -> tuple[str, ...]:
        return tuple(f"t{self.world.number()}" for _ in range(count)) if self._wants("progress", 0.7) else ()

    def _change_command(self, op: Op) -> Command:
        """Workers also report on plain messages. To the history, a retry or a failure ends the visibility timeout."""
        if "reports" not in self._tasks.features or self.random.random() < 0.35:
            return super()._change_command(op)
        course = self.random.choice((Course.KEEP, Course.KEEP, Course.RETRY, Course.RETRY, Course.FAIL))
        ms = self.random.choice((500, 4_000) if course is Course.KEEP else (0, 700, BACKOFF_MS_MAX))
        op.visible_ms = ms if course is Course.KEEP else 0
        texts = self._texts(len(op.handles)) or [""] * len(op.handles)
        unstarted = course is Course.RETRY and self.world.loop.now_us % 2 == 0
        snoozed = unstarted and self._wants("snoozes", 0.5)
        ms = self.random.choice((700, 2_000, 2_000, SNOOZE_MS_MAX)) if snoozed else ms
        drops = self.world.loop.now_us % 3 > 0
        reports = [
            WorkReport(course, ms, text, unstarted, error=text, snoozed=snoozed, may_drop=drops) for text in texts
        ]
        return Report([(*handle, report) for handle, report in zip(op.handles, reports, strict=True)])

    def _describe(self, name: str) -> None:
        references = self.random.choices(self._references[-3 * REFERENCES_RECENT :], k=10)
        self._call(name, "describe", Describe(references, self.world.plan.workflows and self.random.random() < 0.3))

    def _cancel(self, name: str) -> None:
        running = self.world.loop.now_us % 2 == 0
        self._call(name, "cancel", Cancel([self.random.choice(self._references[-REFERENCES_RECENT:])], running))

    def _call(self, name: str, kind: str, command: Command) -> None:
        self.ask(self._op(kind), lambda backend, op, answer: backend.execute(name, op, command, 0, answer), self._done)

    def _done(self, op: Op, value: Any) -> None:
        if op.kind == "describe" and op.status == "ok":
            session, counter, statuses = value
            self.world.history.statuses[session, counter] = statuses.found
        super()._done(op, value)

    def _changes(self) -> dict[str, str | None]:
        rules = draw_rules(self.random, self._tasks)
        changes = dict.fromkeys(rules) if self._plain else rules
        attributes = self.world.plan.queues[-1]["attributes"]
        if SCHEDULE in attributes:
            changes["PausedSchedules"] = "beat" if self.random.random() < 0.2 else None
        if "CopyTo" in attributes:
            changes["KeepOriginals"] = "false" if self.random.random() < 0.1 else None
        return changes | (super()._changes() if self.world.plan.asynchronous else {})


class Closer(Client):
    """After the faults it lifts the limits. Once that has worked it removes the schedule, which has caught up by then.

    It repeats this if a late change has brought them back.
    """

    def __init__(self, world: World, tasks: TaskPlan) -> None:
        super().__init__(world, "closer")
        self._queue_name = tasks.queue
        self.calm_us = inf
        self.backend = ShardsBackend if world.plan.shards else Backend

    def _think(self) -> None:
        self.world.loop.later(CLOSING_STEP_US, self._next)

    def start(self) -> None:
        self._think()

    def _next(self) -> None:
        (queue,) = (one for one in self.world.metadata().values() if one.name == self._queue_name)
        if queue.attributes.keys() & {*LIMITS, SCHEDULE}:
            self._configure(self._queue_name)
        else:
            self._think()

    def _changes(self) -> dict[str, str | None]:
        return dict.fromkeys(LIMITS if self.calm_us == inf else (*LIMITS, SCHEDULE, "PausedSchedules"))

    def _done(self, op: Op, value: Any) -> None:
        if op.status == "ok":
            self.calm_us = min(self.calm_us, self.world.loop.now_us + CLOSING_STEP_US)
        self._think()
