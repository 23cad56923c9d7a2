"""Makes a queue what the running code of its application says.

Model: a queue lists the hashes of its declarations, the current one last. Code whose hash comes earlier is *outdated*.
Its restart during a deployment looks just like a rollback, and a function that was removed looks like one that only
another worker has. So a worker *calls the roll*: it lists the newer hashes and the functions that it lacks, and every
running worker strikes its own out. What still stands after ANSWER_S is *absent*, and is removed.
Invariants: the newest running code sets the limits, and the newest that has a function sets its schedule. It writes
them only when it starts or takes over. An operator's limit stays until the code changes that limit. A worker that was
wrongly taken for absent puts back what it declares, so a late answer or a lost update does not last. While all workers
run the same code, none of them calls the roll.
"""

import asyncio
import contextlib
import json
import logging
import random
import secrets
import time
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from itertools import takewhile
from weakref import WeakValueDictionary

from shadowq.protocol.dead_letter_queues import dead_letter_queue_attributes, redrive_in
from shadowq.v1 import DECLARATIONS, FUNCTIONS, FUNCTIONS_BYTES_MAX, NOTICE_S
from shadowq.worker.channels import ClientError
from shadowq.worker.client import Client, NewTask, redrive_policy
from shadowq.worker.dead_letters import create_if_missing
from shadowq.worker.declaration_record import Record, names_in

SCHEDULE_PREFIX = "Schedule.function-"
DECLARATIONS_MAX = 10
GROUP_LIMITS = ("MaxInFlightPerGroup", "MaxRatePerGroup")
"""Older workers declare none of these."""
LIMITS = ("MaxInFlight", "MaxRate", *GROUP_LIMITS)
ANSWER_S = 2 * NOTICE_S + 1
"""A worker has the time to answer twice, since another worker's answer may overwrite its first."""
ROLL_PAUSE_S_MAX = 60.0
ROLL_PAUSE_SHARE = 0.1
"""Between roll calls, a worker pauses for this share of the time for which it has run."""
CALLED_FUNCTIONS_MAX = 20

log = logging.getLogger("shadowq.worker")
_creations: WeakValueDictionary[tuple[Client, str], asyncio.Task[None]] = WeakValueDictionary()


@dataclass(frozen=True)
class Declaration:
    """``attributes``: each as text; "" for one that the queue must not have. ``shapes``: see ``Signature.shape``."""

    queue: str
    dead_letter_queue: str
    attributes: dict[str, str]
    functions: frozenset[str] = frozenset()
    shapes: dict[str, str] = field(default_factory=dict)
    modules: dict[str, str] = field(default_factory=dict)

    @property
    def _hash(self) -> str:
        declared = [self.attributes, sorted(self.functions), self.shapes]
        return sha256(json.dumps(declared, sort_keys=True).encode()).hexdigest()[:12]

    def is_outdated(self, attributes: dict[str, str], function: str = "") -> bool:
        """``attributes``: those that the queue has. A ``function`` is not outdated by newer code that lacks it."""
        record = Record.of(attributes)
        return self._hash in record.history[:-1] and self._hash not in record.origins.get(function, ())

    async def submit(self, tasks: list[NewTask], client: Client) -> list[str]:
        messages, ids = [task.message for task in tasks], dict[int, str]()
        try:
            return await client._submit(self.queue, messages, ids)
        except ClientError as error:
            if error.code != "NOT_FOUND":
                raise
        await self._create(client)
        return await client._submit(self.queue, messages, ids)

    async def apply(self, client: Client, *, force: bool = False, stays: bool = False) -> None:
        """``force`` applies outdated code, too. Later declarations are forgotten, so they can be deployed again.

        ``stays`` says that ``keep`` follows. Otherwise there is no roll call, and current code removes functions now.
        """
        present = await self._present(client)
        record, leads = Record.of(present), force or not self.is_outdated(present)
        others, absent = _functions_in(present) - self.functions, set[str]()
        if force:
            record.roll, absent = "", others
        elif not leads:
            log.warning("queue %s keeps the settings of newer code while a worker runs that code", self.queue)
        elif not stays:
            absent = record.removable(others)
        try:
            silent = set[str]() if stays else None
            await self._settle(client, present, record, absent, leads=leads, silent=silent, force=force)
        except ClientError as error:
            if error.code != "PERMISSION_DENIED":
                raise
            error.text += " Grant that, or run shadowq worker MODULE:NAME --declare with a key that has it."
            if leads or "RedrivePolicy" not in present:
                raise
            log.warning("queue %s lacks the settings of this worker's functions: %s", self.queue, error)

    async def keep(self, client: Client, changed: asyncio.Event) -> None:
        """Answers and calls the roll, until it is cancelled or a call fails. ``changed`` tells of a changed queue."""
        began_s, roll, roll_s = time.monotonic(), None, 0.0
        while True:
            changed.clear()
            present = await client.attributes(self.queue)
            record, now_s = Record.of(present), time.monotonic()
            is_first = roll is None
            if record.roll != roll:
                roll, roll_s = record.roll, now_s
            newer = self._newer(record.history)
            doubted = record.removable(_functions_in(present) - self.functions)
            silent = set(record.called if now_s - roll_s >= ANSWER_S else ())
            absent = (doubted & silent) | (newer if newer <= silent else set())
            leads = bool(record.history) and record.history[-1] != self._hash and newer <= absent
            newer, doubted = newer - absent, doubted - absent
            # the other workers may have seen an open call later, and must get the time to draw their conclusions
            pause_s = ANSWER_S if record.called else min(ROLL_PAUSE_SHARE * (now_s - began_s), ROLL_PAUSE_S_MAX)
            is_due = (is_first and not record.called) or now_s - roll_s >= ANSWER_S + pause_s
            if is_due and not newer | doubted <= record.called:
                record.called = newer.union(random.sample(sorted(doubted), min(len(doubted), CALLED_FUNCTIONS_MAX)))
                record.roll = roll = secrets.token_hex(4)
                roll_s = now_s
            await self._settle(client, present, record, absent, leads=leads, silent=silent)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ANSWER_S - (now_s - roll_s) % ANSWER_S if newer or doubted else None):
                    await changed.wait()

    def _newer(self, history: list[str]) -> set[str]:
        """Running code that a full history lacks is older than all of it. Otherwise it was taken for absent."""
        if self._hash in history:
            return set(history[history.index(self._hash) + 1 :])
        return set(history) if len(history) >= DECLARATIONS_MAX else set()

    async def _settle(
        self,
        client: Client,
        present: dict[str, str],
        record: Record,
        absent: AbstractSet[str],
        *,
        leads: bool,
        silent: AbstractSet[str] | None,
        force: bool = False,
    ) -> None:
        """``leads`` makes this code the current one. ``silent`` has not answered the roll. It is None in a drain."""
        known, others = set(names_in(present, FUNCTIONS)), _functions_in(present) - self.functions - absent
        unlisted = self.functions - known if known else set()
        is_listed = bool(known) or force or (leads and not record.history)
        ours = self.functions if leads else set() if silent is None else unlisted | self._orphans(record, silent)
        wanted = {SCHEDULE_PREFIX + name: self.attributes.get(SCHEDULE_PREFIX + name, "") for name in absent | ours}
        (dead, attempts), own_policy = redrive_in(present.get("RedrivePolicy", "")), self.attributes["RedrivePolicy"]
        if leads or not dead:
            dead = self.dead_letter_queue
        if leads or unlisted or not attempts:  # the functions of other workers may need more attempts than these
            wanted["RedrivePolicy"] = redrive_policy(dead, max(attempts if others else 0, redrive_in(own_policy)[1]))
        changes = _changes(present, (self.attributes if leads else {}) | wanted)
        for name in () if force else (changes.keys() & present).intersection(self._unchanged_limits(record)):
            text = (
                "queue %s keeps the %s that an operator has set: %s. To reset it: shadowq worker MODULE:NAME --declare"
            )
            log.warning(text, self.queue, name, present[name])
            del changes[name]
        if leads:
            older = takewhile(lambda one: one != self._hash and one not in absent, record.history)
            record.history = [*older, self._hash][-DECLARATIONS_MAX:]
            record.note = ":".join([self._hash, *(self.attributes.get(name, "") for name in LIMITS)])
        record.called -= {self._hash, *self.functions, *absent}
        record.origins = {name: origin for name, origin in record.origins.items() if name not in absent}
        for name, module in self.modules.items():
            if name in ours:
                record.origins[name] = module, self._hash
            elif silent is not None and record.history:  # older workers leave no origins
                record.origins.setdefault(name, (module, record.history[-1]))
        texts = {
            FUNCTIONS: _listed(self.functions | others) if is_listed else "",
            DECLARATIONS: record.text(_scheduled_in(present | changes)),
        }
        texts = {name: text for name, text in texts.items() if text != present.get(name, "")}
        if "RedrivePolicy" in changes:
            await create_if_missing(client, dead, **dead_letter_queue_attributes(present))
        if changes:
            log.info("changing queue %s to what its code declares: %s", self.queue, changes)
        try:
            if changes or texts:
                await client.set_attributes(self.queue, **changes, **texts)
        except ClientError as error:
            if changes or force or error.code != "PERMISSION_DENIED":  # A worker can do without the record.
                raise
            log.warning("queue %s has not recorded this worker's functions: %s", self.queue, error)

    def _orphans(self, record: Record, silent: AbstractSet[str]) -> set[str]:
        """Returns those of this code's functions that older or absent code has declared last."""
        entitled = {self._hash, *(self._newer(record.history) - silent)}
        traced = self.functions & record.origins.keys() if self._hash in record.history else ()
        return {name for name in traced if record.origins[name][1] not in entitled}

    def _unchanged_limits(self, record: Record) -> list[str]:
        """Return the limits that the queue's current declaration has just as this one. Its note may be missing."""
        if not record.history:
            return [name for name in LIMITS if not self.attributes.get(name)]
        if record.history[-1] == self._hash:
            return list(LIMITS)
        noted, *limits = record.note.split(":")
        pairs = zip(LIMITS, limits, strict=False) if noted == record.history[-1] else ()
        declared = dict.fromkeys(GROUP_LIMITS, "") | dict(pairs)
        return [name for name, text in declared.items() if text == self.attributes.get(name, "")]

    async def _present(self, client: Client) -> dict[str, str]:
        try:
            return await client.attributes(self.queue)
        except ClientError as error:
            if error.code != "NOT_FOUND":
                raise
        await self._create(client)
        return await client.attributes(self.queue)

    async def _create(self, client: Client) -> None:
        """Calls that miss the queue at the same time wait for the first. If that fails, each tries for itself."""
        if (first := _creations.get((client, self.queue))) is not None and not first.done():
            await asyncio.wait([first])
            if not first.cancelled() and first.exception() is None:
                return
        own = _creations[client, self.queue] = asyncio.create_task(self._create_queues(client))
        await own

    async def _create_queues(self, client: Client) -> None:
        for queue, attributes in self._queues():
            await create_if_missing(client, queue, **attributes)

    @cached_property
    def create_with(self) -> str:
        """This is the column of an outbox's row by which a relay creates the queue as ``submit`` does."""
        return json.dumps(self._queues())

    def _queues(self) -> list[tuple[str, dict[str, str]]]:
        own = {name: text for name, text in self.attributes.items() if text}
        return [(self.dead_letter_queue, dead_letter_queue_attributes({})), (self.queue, own)]


def _scheduled_in(attributes: dict[str, str]) -> set[str]:
    names = (name for name, text in attributes.items() if text and name.startswith(SCHEDULE_PREFIX))
    return {name.removeprefix(SCHEDULE_PREFIX) for name in names}


def _functions_in(attributes: dict[str, str]) -> set[str]:
    return _scheduled_in(attributes).union(names_in(attributes, FUNCTIONS))


def _listed(functions: AbstractSet[str]) -> str:
    """Empty if they are too many. Then the queue accepts any."""
    text = ",".join(sorted(functions))
    return text if len(text) <= FUNCTIONS_BYTES_MAX else ""


def _changes(present: dict[str, str], wanted: dict[str, str]) -> dict[str, str]:
    changes = {name: text for name, text in wanted.items() if _meaning(text) != _meaning(present.get(name, ""))}
    if paused := present.get("PausedSchedules"):
        left = ",".join(name for name in paused.split(",") if changes.get(f"Schedule.{name}") != "")
        changes |= {} if left == paused else {"PausedSchedules": left}
    return changes


def _meaning(text: str) -> object:
    value = json.loads(text) if text.startswith("{") else text
    return redrive_in(text) if isinstance(value, dict) and "deadLetterTargetArn" in value else value
