"""A key-value store in the statuses of one queue.

Model: a *cell* is a message whose deadline has passed, so the queue keeps only its status. The message's
name is the key, and its first progress is the value. A name means its newest message, so a send overwrites. If the key
is also the unique key, only the first send counts. A larger value is in *chunks*, cells to which its own cell points.
Invariants: reads and writes are linearizable. Chunks are stored first, and never reused: nobody reads half a value.
"""

import base64
import contextlib
import hashlib
import json
import logging
import uuid
from collections.abc import Iterator, Sequence
from typing import Final

from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import EncodeError, OperationalError

from shadowq.contrib.queues import REGIONS, Queues, narrowed
from shadowq.contrib.sqs_client import NoSuchQueueError, RefusedError, SqsClient, UnavailableError
from shadowq.contrib.threads import batches, in_parallel
from shadowq.protocol.dead_letter_queues import INHERITED
from shadowq.protocol.reruns import RESULTS_QUEUE
from shadowq.v1 import TEXT_BYTES_MAX

QUEUE: Final = RESULTS_QUEUE
VALUE_BYTES_MAX: Final = 4 * 1024 * 1024
LIFETIMES: Final = ("StatusRetentionSeconds", "UniqueSeconds")
DEFAULT_LIFETIME_S: Final = 86_400
"""Celery's. It does not replace a lifetime that an operator or another process has chosen."""
NO_HISTORY: Final = {"HistorySeconds": "0"}
"""A history would keep results that have expired or were forgotten. An operator's own setting stays."""
LONG_AGO: Final = "2010-01-01T00:00:00Z"
NOT_SQS: Final = "the answer is not from an SQS endpoint: check the URL's port"
POINTER: Final = "@"
"""Begins the cell of a value in chunks. Base64 does not have it."""

log = logging.getLogger(__name__)


class Store:
    """An empty value is the same as none. Threads may share it.

    Methods raise OperationalError if no manager answers, and ImproperlyConfigured if one refuses.
    """

    def __init__(self, managers: SqsClient, lifetime_s: int, regions: str = "") -> None:
        """``regions``: where the values may be stored, or "" for anywhere."""
        self._regions = regions
        self._confined = {"", regions}
        self._queues = Queues(managers, {})
        self._queue = self._queues.name_for(QUEUE)
        self._lifetime_s = lifetime_s
        self.kept_s = lifetime_s
        """For how long the queue keeps values. It is known after the first write."""
        self._prepared = False

    def confine(self, regions: str, *, anew: bool = False) -> None:
        """Takes all values out of other regions. The queue's regions never widen, since task queues share it."""
        if anew or regions not in self._confined:
            with self._celery_errors():
                self._prepare(regions)
            self._confined.add(regions)

    def protect_like(self, queue: str) -> None:
        with self._celery_errors():
            self._prepare(self._regions)
            self._queues.protect(self._queue, queue)

    def get(self, key: str) -> bytes:
        return self.get_many([key])[0]

    def get_many(self, keys: Sequence[str]) -> list[bytes]:
        return [base64.b64decode(self._whole(cell)) for cell in self._read(keys)]

    def has_all(self, keys: Sequence[str]) -> bool:
        return all(self._read(keys))

    def put(self, key: str, value: bytes, *, overwrite: bool = True) -> None:
        """Of a key's writes without ``overwrite``, the first counts. Raises EncodeError, which fails the task."""
        if len(value) > VALUE_BYTES_MAX:
            raise EncodeError(
                f"The result takes {len(value)} bytes, and ShadowQ keeps {VALUE_BYTES_MAX}. "
                "Set result_compression, or store the value elsewhere and return where it is."
            )
        text, write_id = base64.b64encode(value).decode(), uuid.uuid4().hex
        if len(text) > TEXT_BYTES_MAX:
            chunks = [
                _cell(f"{write_id} {number}", text[start : start + TEXT_BYTES_MAX])
                for number, start in enumerate(range(0, len(text), TEXT_BYTES_MAX))
            ]
            self._write(chunks)
            text = f"{POINTER}{write_id} {len(chunks)}"
        self._write([_cell(key, text, unique_key=write_id if overwrite else _name(key))])

    def delete(self, key: str) -> None:
        """The queue erases the value of a cell that is overwritten."""
        keys = [key, *_chunks_of(self._read([key])[0])]
        self._write([_cell(one, "", unique_key=uuid.uuid4().hex) for one in keys])

    def claim(self, key: str, value: bytes) -> bool:
        """Stores the value unless the key has one. Returns whether the key now has this value."""
        self.put(key, value, overwrite=False)
        return self.get(key) == value

    def _whole(self, cell: str) -> str:
        if not (keys := _chunks_of(cell)):
            return cell
        chunks = self._read(keys)
        return "".join(chunks) if all(chunks) else ""  # they expire a moment before their pointer

    def _read(self, keys: Sequence[str]) -> list[str]:
        names = [f"Status.{_name(key)}" for key in keys]
        statuses: dict[str, str] = {}
        with self._celery_errors():
            try:
                in_parallel(lambda some: statuses.update(self._queues.attributes(self._queue, *some)), batches(names))
            except NoSuchQueueError:
                return [""] * len(keys)
            if not statuses.keys() >= set(names):
                raise UnavailableError(NOT_SQS)
        return [json.loads(statuses[name]).get("progress", "") for name in names]

    def _write(self, cells: Sequence[dict[str, object]]) -> None:
        with self._celery_errors():
            if self._prepared:
                with contextlib.suppress(NoSuchQueueError):
                    in_parallel(self._send, batches(cells))
                    return
            self._prepare(self._regions)
            in_parallel(self._send, batches(cells))

    def _send(self, cells: Sequence[dict[str, object]]) -> None:
        answer = self._queues.managers.call("SendMessageBatch", QueueUrl=self._queue, Entries=cells)
        for failed in answer.get("Failed", ()):
            raise (RefusedError if failed["SenderFault"] else UnavailableError)(failed["Message"])
        if len(answer.get("Successful", ())) != len(cells):
            raise UnavailableError(NOT_SQS)

    def _prepare(self, regions: str) -> None:
        wanted = dict.fromkeys(LIFETIMES, str(self._lifetime_s)) | {"OnDeadline": "drop"}
        names = (*wanted, *INHERITED, *NO_HISTORY, "RedrivePolicy")
        try:
            found = self._queues.attributes(self._queue, *names)
        except NoSuchQueueError:
            asked = wanted | NO_HISTORY | ({REGIONS: regions} if regions else {})
            Queues(self._queues.managers, asked).create(self._queue)
            found = self._queues.attributes(self._queue, *names)
        if "RedrivePolicy" not in found:
            del wanted["OnDeadline"]
        kept_s, unique_s = (int(found.get(name, 0)) for name in LIFETIMES)
        if kept_s and self._lifetime_s in (DEFAULT_LIFETIME_S, kept_s):
            wanted |= zip(LIFETIMES, (str(kept_s), str(max(kept_s, unique_s))), strict=True)
        wanted |= narrowed(self._queue, found, regions)
        if changes := {name: text for name, text in wanted.items() if text != found.get(name)}:
            try:
                self._queues.change(self._queue, changes)
            except RefusedError as error:
                raise RefusedError(f"Set its attributes to {changes}, or allow SetQueueAttributes: {error}") from error
        if not found.keys() >= NO_HISTORY.keys():
            try:
                self._queues.change(self._queue, NO_HISTORY)
            except RefusedError as error:
                text = "forgotten results stay in the history of %s. Set its attributes to %s: %s"
                log.warning(text, self._queue, NO_HISTORY, error)
        if regions:  # for the case that the queue is deleted
            self._regions = (found | wanted)[REGIONS]
        self.kept_s, self._prepared = int(wanted[LIFETIMES[0]]), True

    @contextlib.contextmanager
    def _celery_errors(self) -> Iterator[None]:
        try:
            yield
        except UnavailableError as error:
            raise OperationalError(str(error)) from error
        except RefusedError as error:
            raise ImproperlyConfigured(f"The result backend cannot use the queue {self._queue}: {error}") from error


def _chunks_of(cell: str) -> list[str]:
    write_id, count = cell.removeprefix(POINTER).split() if cell.startswith(POINTER) else ("", "0")
    return [f"{write_id} {number}" for number in range(int(count))]


def _name(key: str) -> str:
    """A task's id may be any text, and a message's name may not."""
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def _cell(key: str, text: str, unique_key: str = "") -> dict[str, object]:
    asked = {"name": _name(key), "first-progress": text, "unique-key": unique_key, "expires-at": LONG_AGO}
    typed = {f"shadowq.{name}": {"DataType": "String", "StringValue": value} for name, value in asked.items() if value}
    return {"Id": asked["name"], "MessageBody": "result", "MessageAttributes": typed}
