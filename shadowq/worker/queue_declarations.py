"""Makes a queue what its application's code says.

Model: a queue lists the hashes of its declarations, the current one last. Code whose hash comes earlier is *outdated*.
Its restart during a deployment looks just like a rollback, so a rollback has to say what it is.
The list begins with the note HASH:MAX_IN_FLIGHT:MAX_RATE, which has the limits that the current code declares. A limit
with another value was set by an operator.
Invariant: only a starting worker changes a queue that exists, and only what code can declare. An outdated one only
adds the names of its functions. An operator's limit stays until the code changes that limit.
"""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import takewhile

from shadowq.protocol.limits import RETENTION_SECONDS_MAX
from shadowq.v1 import DECLARATIONS, FUNCTIONS, FUNCTIONS_BYTES_MAX
from shadowq.worker.channels import ClientError
from shadowq.worker.client import Client, NewTask

SCHEDULE_PREFIX = "Schedule.function-"
DECLARATIONS_MAX = 10
LIMITS = ("MaxInFlight", "MaxRate")

log = logging.getLogger("shadowq.worker")


@dataclass(frozen=True)
class Declaration:
    """``attributes``: each as JSON; "" for one that the queue must not have. ``shapes``: see ``Signature.shape``."""

    queue: str
    dead_letter_queue: str
    attributes: dict[str, str]
    functions: frozenset[str] = frozenset()
    shapes: dict[str, str] = field(default_factory=dict)

    @property
    def _hash(self) -> str:
        declared = [self.attributes, sorted(self.functions), self.shapes]
        return sha256(json.dumps(declared, sort_keys=True).encode()).hexdigest()[:12]

    def is_outdated(self, attributes: dict[str, str]) -> bool:
        """``attributes``: those that the queue has."""
        return self._hash in names_in(attributes, DECLARATIONS)[:-1]

    async def submit(self, task: NewTask, client: Client) -> str:
        try:
            return (await client.submit_many(self.queue, [task]))[0]
        except ClientError as error:
            if error.code != "NOT_FOUND":
                raise
        await self._create(client)
        return (await client.submit_many(self.queue, [task]))[0]

    async def apply(self, client: Client, *, force: bool = False) -> None:
        """``force``: also if it is outdated. Later declarations are forgotten, so they can be deployed again."""
        present, own = await self._present(client), self._hash
        history = [one for one in names_in(present, DECLARATIONS) if ":" not in one]
        changes = self._changes(present)
        for name in () if force else (changes.keys() & present).intersection(self._unchanged_limits(present)):
            text = (
                "queue %s keeps the %s that an operator has set: %s. To reset it: shadowq worker MODULE:NAME --declare"
            )
            log.warning(text, self.queue, name, present[name])
            del changes[name]
        if self.is_outdated(present) and not force:
            text = "queue %s keeps the %s of newer code. To roll back, run: shadowq worker MODULE:NAME --declare"
            log.warning(text, self.queue, ", ".join(changes) or "functions")
            known = names_in(present, FUNCTIONS)
            changes, record = {}, {FUNCTIONS: _listed(self.functions.union(known)) if known else ""}
        else:
            history = [*takewhile(lambda one: one != own, history), own][-DECLARATIONS_MAX:]
            note = ":".join([own, *(self.attributes.get(name, "") for name in LIMITS)])
            record = {FUNCTIONS: _listed(self.functions), DECLARATIONS: ",".join([note, *history])}
        record = {name: text for name, text in record.items() if text != present.get(name, "")}
        if changes or record:
            await self._change(client, changes, record, force=force)

    def _unchanged_limits(self, present: dict[str, str]) -> list[str]:
        """Those that the queue's current declaration has just as this one. Workers of release 0.4 leave no note."""
        words = names_in(present, DECLARATIONS)
        if not words:
            return [name for name in LIMITS if not self.attributes.get(name)]
        if words[-1] == self._hash:
            return list(LIMITS)
        noted, *limits = words[0].split(":")
        pairs = zip(LIMITS, limits, strict=False) if noted == words[-1] else ()
        return [name for name, text in pairs if text == self.attributes.get(name, "")]

    async def _present(self, client: Client) -> dict[str, str]:
        try:
            return await client.attributes(self.queue)
        except ClientError as error:
            if error.code != "NOT_FOUND":
                raise
        await self._create(client)
        return await client.attributes(self.queue)

    def _changes(self, present: dict[str, str]) -> dict[str, str]:
        wanted = {name: "" for name in present if name.startswith(SCHEDULE_PREFIX)} | self.attributes
        changes = {name: text for name, text in wanted.items() if _meaning(text) != _meaning(present.get(name, ""))}
        if paused := present.get("PausedSchedules"):
            left = ",".join(name for name in paused.split(",") if changes.get(f"Schedule.{name}") != "")
            changes |= {} if left == paused else {"PausedSchedules": left}
        return changes

    async def _change(self, client: Client, changes: dict[str, str], record: dict[str, str], *, force: bool) -> None:
        """A worker can do without the record, which a cluster refuses until its upgrade from 0.2 is finished."""
        if "RedrivePolicy" in changes:
            await self._create_dead_letter_queue(client)
        if changes:
            log.info("changing queue %s to what its code declares: %s", self.queue, changes)
        try:
            await client.set_attributes(self.queue, **changes, **record)
        except ClientError as error:
            if error.code != "INVALID_ARGUMENT" and (force or error.code != "PERMISSION_DENIED"):
                raise
            if changes:
                await client.set_attributes(self.queue, **changes)
            log.warning("queue %s has not recorded this worker's functions: %s", self.queue, error)

    async def _create(self, client: Client) -> None:
        await self._create_dead_letter_queue(client)
        await _create_if_missing(client, self.queue, **{name: text for name, text in self.attributes.items() if text})

    async def _create_dead_letter_queue(self, client: Client) -> None:
        await _create_if_missing(client, self.dead_letter_queue, MessageRetentionPeriod=RETENTION_SECONDS_MAX)


def names_in(attributes: dict[str, str], name: str) -> list[str]:
    return attributes[name].split(",") if name in attributes else []


def _listed(functions: frozenset[str]) -> str:
    """Empty if they are too many. Then the queue accepts any."""
    text = ",".join(sorted(functions))
    return text if len(text) <= FUNCTIONS_BYTES_MAX else ""


async def _create_if_missing(client: Client, queue: str, **attributes: object) -> None:
    try:
        await client.create_queue(queue, **attributes)
    except ClientError as error:
        if error.code != "ALREADY_EXISTS":
            raise


def _meaning(text: str) -> object:
    value = json.loads(text or "null")
    if isinstance(value, dict) and "deadLetterTargetArn" in value:
        return value["deadLetterTargetArn"].rpartition(":")[2], value["maxReceiveCount"]
    return value
