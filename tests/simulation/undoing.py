"""Operators who undo deletes and replay queues while faults happen, and the check of what comes back.

Model: the coroutines of production run here on virtual time, in a manager's process, and die with it. Several operators
undo overlapping parts of one range, and make one replay. When the faults have ended, each is made once more, in full.
The check applies the committed log to a machine of its own and watches messages come and go, so it needs no events.
"""

from __future__ import annotations

import math
from collections import Counter
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace

from distribution_manager.admin.operation_log import batches, log_reader
from distribution_manager.admin.operation_log.log_api import Range
from distribution_manager.admin.operation_log.log_reader import IncompleteError, LogReader
from distribution_manager.admin.operation_log.replay import _Replay
from distribution_manager.admin.operation_log.selection import Wanted
from distribution_manager.admin.operation_log.undo import _Undo
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.service.errors import OperationRefusedError, QueueUnavailableError
from distribution_manager.service.results import RefusalReason
from shadow_nodes.core import history
from shadow_nodes.core.machine import Machine
from shadowq.protocol.answers import decode_msgpack
from shadowq.protocol.commands import Accept, Batch, Purge, Refusal, Refused, Send, encode
from shadowq.protocol.errors import CorruptError, DamagedError, RejectedError
from shadowq.protocol.history import Search, Searched
from shadowq.protocol.log_pages import encode_page
from shadowq.protocol.moves import Property
from shadowq.protocol.prerelease import sent_id
from shadowq.protocol.versions import NEWEST
from tests.simulation.bounds import bounds
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.plan import make_plan
from tests.simulation.world import World

OPERATORS = 3
COPY = "d-copy-of-"


class Wait:
    """Awaiting it calls ``begin`` with a function that resumes the coroutine."""

    def __init__(self, begin):
        self.begin = begin

    def __await__(self):
        return (yield self)


async def one_after_another(*calls):
    try:
        return [await call for call in calls]
    finally:
        for call in calls:
            call.close()


async def without_pauses(items, rest_s):
    for item in items:
        yield item


class Call:
    """One request of an operator. It stands for the manager's queue service, its peers and its answer."""

    def __init__(self, world, work, ended):
        self.world, self._ended = world, ended
        self.process = world.random.choice([one for one in world.manager_list if one.alive] or world.manager_list)
        self._life, self.has_ended = self.process.life_number, False
        self._coroutine = work(self)
        world.leftovers.callback(self._coroutine.close)
        self._resume(None)
        self._watch()

    @property
    def _is_dead(self):
        return not self.process.alive or self._life != self.process.life_number

    def _watch(self):
        if self._is_dead:
            self._end("died")
        elif not self.has_ended:
            self.world.loop.later(500 * MS, self._watch)

    def _end(self, how):
        if not self.has_ended:
            self.has_ended = True
            self.world.loop.later(self.world.random.choice((1, 200 * MS, SECOND)), self._ended, how)

    def _resume(self, value):
        if self._is_dead:
            self._end("died")
        elif self.process.paused:
            self.world.loop.later(50 * MS, self._resume, value)
        else:
            try:
                self._coroutine.send(value).begin(lambda *found: self.world.loop.later(1, self._resume, found))
            except StopIteration:
                self._end("done")
            except RejectedError as error:
                self._end("incomplete" if isinstance(error, IncompleteError) else "failed")

    @property
    def unix_ms(self):
        return self.process.now().clock_ms

    def reader(self, queue):
        env = SimpleNamespace(links=self.process.core.env.links, address=lambda node: node)
        return LogReader(SimpleNamespace(directory=self.process.directory, env=env), self, queue.home)

    async def _submit(self, shard, command):
        _, verdict, result, summary = await Wait(partial(self.process.submit, shard, command, 0))
        if verdict is not Verdict.DONE or isinstance(result, Refused):
            self.world.happened["refused undos"] += isinstance(result, Refused)
            if result == Refused(Refusal.ADOPTING):
                raise OperationRefusedError(RefusalReason.ADOPTING)
            raise QueueUnavailableError("no answer")
        return result, summary

    async def summarize(self, queue, shard):
        return (await self._submit(shard, None))[1]

    async def execute(self, queue, shard, command, principal):
        return 0, 0, (await self._submit(shard, command))[0]

    async def accept(self, queue, source, messages):
        await self._submit(queue.home, Accept(source, messages))

    async def ask(self, address, method, path, timeout_s, *, body, query):
        network, node = self.world.network, self.world.nodes[address]
        await self.world.sleep(2 * network.delay_us(self.process, node) / SECOND)
        if not node.alive or node.paused or network.cut(self.process, node) or network.cut(node, self.process):
            raise OSError
        shard = path.removeprefix("/replica/").rpartition("/")[0]
        if (replica := node.core.replicas.get(shard)) is None:
            return HTTPStatus.NOT_FOUND, b""
        try:
            page = node.core.page_for(
                shard, int((query or {}).get("after", 0)), int((query or {}).get("since_ms", 0)) or None
            )
            if page is None:
                return HTTPStatus.SERVICE_UNAVAILABLE, b""
            if query:
                entries = page.entries[: self.world.random.choice((80, 200, 1_000))]
                return HTTPStatus.OK, encode_page(replace(page, entries=entries))
            seqs = [seq for found, _ in history.search(replica, decode_msgpack(body, Search)) for seq in found]
            return HTTPStatus.OK, encode(Searched(seqs, 0, page.horizon_ms))
        except DamagedError, CorruptError:
            return HTTPStatus.SERVICE_UNAVAILABLE, b""

    async def write(self, line):
        pass

    async def now_and_then(self, line):
        pass


def undoing_plan(seed):
    """Messages leave only by deletes and purges. Each queue has another one for its replay."""
    plan, random = make_plan(seed, "all"), Random(f"undo {seed}")
    queues = [one for one in plan.queues if not one["name"].startswith("d")]
    for queue in queues:
        gone = ("RedrivePolicy", "MessageRetentionPeriod")
        queue["attributes"] = {name: value for name, value in queue["attributes"].items() if name not in gone}
    return replace(
        plan,
        queues=[*queues, *({**one, "name": COPY + one["name"]} for one in queues)],
        version=NEWEST,
        faults=[one for one in plan.faults if one.kind != "finish_upgrade"],
        weights=plan.weights | {"recreate": 0},
        log_retained_bytes=random.choice((3_000, 1 << 26, 1 << 26, 1 << 26)),
    )


class UndoingWorld(World):
    def __init__(self, seed, tracing=False):
        super().__init__(undoing_plan(seed), tracing)
        self.happened = Counter()
        self._wanted = None
        self._last_seqs = {}
        self._endings = {}
        """By act and queue, how the call that began after the faults has ended."""

    def sleep(self, seconds):
        return Wait(partial(self.loop.later, max(1, seconds * SECOND)))

    def run(self):
        waits = SimpleNamespace(sleep=self.sleep, gather=one_after_another)
        with ExitStack() as patches:
            patches.enter_context(patch.object(log_reader, "asyncio", waits))
            patches.enter_context(patch.object(log_reader, "one_by_one", without_pauses))
            patches.enter_context(patch.object(batches, "asyncio", waits))
            patches.enter_context(patch.object(batches, "MESSAGES_PER_ACCEPT_MAX", self.random.choice((1, 3, 20))))
            report = super().run()
        report.faults |= self.happened
        return report

    def _start_clients(self, kind):
        self.names, self.client_kind = [name for name in self.names if not name.startswith(COPY)], kind
        for number in range(self.plan.clients):
            Client(self, f"c{number}").start()
        self.loop.later(self.plan.load_us * 0.4, self._begin)

    def _begin(self):
        queues = {queue.name: queue for queue in self.metadata().values()}
        logs = [self.watch.applied.get(queues[name].home, {}) for name in self.names]
        times = sorted(entry.unix_ms for log in logs for entry in log.values()) or [1]
        self._wanted = Wanted(times[self.random.choice((0, len(times) // 2))], times[-1])
        for name, log in zip(self.names, logs, strict=True):
            source, self._last_seqs[name] = queues[name], len(log)
            for act, work in ("undo", self._undo), ("replay", partial(self._replay, queues[COPY + name])):
                self._endings[act, name] = ""
                for number in range(OPERATORS):
                    self._call((act, name), partial(work, source), is_last=number == 0)

    def _call(self, key, work, *, is_last):
        is_calm = not self.working

        def ended(how):
            self.happened[f"{key[0]} {how}"] += 1
            if is_calm and how in ("done", "incomplete"):
                self._endings[key] = how
                self.happened[f"last {key[0]} {how}"] += 1
            elif self.working or is_last:
                self._call(key, work, is_last=is_last)

        Call(self, work, ended)

    async def _undo(self, queue, call):
        undo = _Undo(call, queue, {queue.home: call.reader(queue)}, call, accepts_gaps=False)
        since_ms, until_ms = self._wanted[:2]
        part = sorted(self.random.randint(since_ms, until_ms) for _ in range(2))
        wanted = Wanted(*part) if self.working else self._wanted
        undo.without = frozenset({Property.ORDER})  # Consumers go on, and handle later messages.
        await undo.run(wanted, 0, dry_run=False)

    async def _replay(self, target, queue, call):
        last_seq, sending = self._last_seqs[queue.name], batches.Batches(partial(call.accept, target, "replay/1"))
        replay = _Replay(call, queue, target, call, sending, Wanted(), takes_waiting=True)
        await replay.run(call.reader(queue), Range(1, last_seq, math.inf, 1, last_seq, 0))

    def _why_not(self):
        waiting = [key for key, how in self._endings.items() if not how]
        return f"these have not ended: {waiting}" if waiting else super()._why_not()

    def _check_history(self):
        """The check's machine needs the run's limits, such as its deduplication window."""
        with bounds(self.plan.bounds):
            return self._findings()

    def _findings(self):
        queues, findings = {queue.name: queue for queue in self.metadata().values()}, []
        for name, last_seq in self._last_seqs.items():
            came, first_seqs, left_ms, unseen = self._comings_and_goings(queues[name].home)
            lost = {one for one, ms in left_ms.items() if self._wanted.since_ms <= ms <= self._wanted.until_ms}
            sent = {one for one, seq in first_seqs.items() if seq <= last_seq}
            if queues[name].fifo:
                findings += [("undo", f"{name}: {text}") for text in self._overtakings(queues[name].home)][:3]
            copied = self._replayed(queues[COPY + name].home)
            for act, due, got in ("undo", lost, came - Counter(first_seqs.keys())), ("replay", sent, copied):
                missing = due - got.keys() - unseen if self._endings[act, name] == "done" else ()
                wrong = [one for one, count in got.items() if count > 1 or one not in due | unseen]
                findings += [(act, f"{name}: {one} is missing") for one in sorted(missing)[:3]]
                findings += [(act, f"{name}: {one} came {got[one]} times too many, or twice") for one in wrong[:3]]
                self.happened[f"{act} messages"] += len(got)
        return findings

    def _overtakings(self, shard):
        """A delivery overtakes each message of its group that was first sent earlier, and that stays behind."""
        machine, held, first_keys = Machine(), {}, {}
        for _, entry in sorted(self.watch.applied.get(shard, {}).items()):
            given = {
                one.key: one for result in machine.apply(entry) if isinstance(result, Batch) for one in result.messages
            }
            before, held = held, {one.key: one for one in machine.browse()}
            for key, one in held.items():
                first_keys.setdefault(one.message_id, key)
            staying = [one for key, one in held.items() if key in before and key not in given]
            for key, one in given.items():
                if key in before and one.delivery > before[key].delivery:
                    earlier = (other for other in staying if other.content.group_id == one.content.group_id)
                    if any(first_keys[other.message_id] < first_keys[one.message_id] for other in earlier):
                        yield f"{one.message_id} has overtaken an earlier message of its group"

    def _replayed(self, shard):
        """The drain sends messages of its own there."""
        commands = [one.command for entry in self.watch.applied.get(shard, {}).values() for one in entry.operations]
        offered = {message.message_id for one in commands if isinstance(one, Accept) for message in one.messages}
        return {one: count for one, count in self._comings_and_goings(shard)[0].items() if one in offered}

    def _comings_and_goings(self, shard):
        """By id: how often it came, its first entry, and when it first left. Last come those that a purge may hide."""
        machine, held, came, first_seqs, left_ms, unseen = Machine(), {}, Counter(), {}, {}, set()
        for seq, entry in sorted(self.watch.applied.get(shard, {}).items()):
            machine.apply(entry)
            before, held = held, {one.key: one.message_id for one in machine.browse()}
            for key in held.keys() - before.keys():
                came[held[key]] += 1
                first_seqs.setdefault(held[key], seq)
            for key in before.keys() - held.keys():
                left_ms.setdefault(before[key], entry.unix_ms)
            for one in entry.operations if any(type(one.command) is Purge for one in entry.operations) else ():
                if isinstance(one.command, Send):
                    unseen |= {sent_id(entry, one, place) for place in range(len(one.command.messages))}
                elif isinstance(one.command, Accept):
                    unseen |= {message.message_id for message in one.command.messages}
        return came, first_seqs, left_ms, unseen
