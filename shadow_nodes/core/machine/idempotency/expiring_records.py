"""Windows of five minutes in which repeats are recognised: of deduplication ids, receive attempt ids, and retries.

Model: records sorted by number, which is also the order of their times; and for each name its latest record.
Invariant: whether a name is remembered depends only on its record's time and the clock. It does not depend on when
ended records are deleted, from memory or from the store.
"""

from collections import deque

import msgspec

from shadow_nodes.core.machine.checkpoints.rows import Kind, encode
from shadow_nodes.core.store_interface import RowChanges


class WindowRecord(msgspec.Struct, array_like=True, eq=False, gc=False):
    """``number`` rises from record to record; ``began_ms`` never falls."""

    number: int
    name: str
    began_ms: int


class Duplicate(WindowRecord, array_like=True, eq=False, gc=False):
    """A FIFO send: repeats of it add no message. ``number`` is the message's key. ``call``: since version 6.

    Since version 7, ``age_ms`` is how long the message had waited in a database's outbox.
    """

    session: int
    counter: int
    index: int
    call: bytes | None = None
    age_ms: int = 0

    @property
    def outcome(self) -> tuple[int, tuple[int, int, int]]:
        return self.number, (self.session, self.counter, self.index)


class Attempt(WindowRecord, array_like=True, eq=False, gc=False):
    """A receive that may be repeated. ``handles``: (key, delivery) of its messages, in flight until ``until_ms``."""

    until_ms: int
    handles: list[tuple[int, int]]


class Bar(WindowRecord, array_like=True, eq=False, gc=False):
    """A call that was retried: lower attempts than this do nothing. ``name`` is its fingerprint, in hexadecimal."""

    attempt: int


class DedupWindow[R: WindowRecord]:
    __slots__ = ("_by_name", "_changed", "_checkpoint_first", "_may_have_rows", "_records", "length_ms")

    def __init__(self, length_ms: int) -> None:
        self.length_ms = length_ms
        self._records: deque[R] = deque()
        self._by_name: dict[str, R] = {}
        self._changed: dict[int, R] = {}
        self._checkpoint_first = 0
        self._may_have_rows = True

    @property
    def count(self) -> int:
        """The records in memory, ended or not."""
        return len(self._records)

    def get(self, name: str, now_ms: int) -> R | None:
        record = self._by_name.get(name)
        if record is None or record.began_ms + self.length_ms <= now_ms:
            return None
        return record

    def put(self, record: R) -> None:
        self._records.append(record)
        self._by_name[record.name] = record
        self._changed[record.number] = record

    def change(self, record: R) -> None:
        """A record was changed in place."""
        self._changed[record.number] = record

    def sweep(self, now_ms: int, limit: int) -> None:
        """Deletes ended records, ``limit`` at most."""
        records = self._records
        for _ in range(min(limit, len(records))):
            if records[0].began_ms + self.length_ms > now_ms:
                break
            self._forget_first()

    def forget_below(self, number: int) -> None:
        """Forgets records before they have ended. Their rows may stay in the store, so loading must leave them out."""
        while self._records and self._records[0].number < number:
            self._forget_first()

    def _forget_first(self) -> None:
        record = self._records.popleft()
        self._changed.pop(record.number, None)
        if self._by_name[record.name] is record:
            del self._by_name[record.name]

    def end_ms(self) -> int:
        """When the oldest record ends; 0: there is none."""
        return self._records[0].began_ms + self.length_ms if self._records else 0

    def current(self, now_ms: int) -> list[R]:
        """The records that have not ended, sorted by number."""
        return [r for r in self._records if r.began_ms + self.length_ms > now_ms and self._by_name[r.name] is r]

    def changed_rows(self) -> int:
        return len(self._changed)

    def take_changes(self, changes: RowChanges, kind: Kind, next_number: int) -> None:
        changes.puts.extend([(kind, record.number, encode(record)) for record in self._changed.values()])
        self._changed.clear()
        first = self._records[0].number if self._records else next_number
        had_rows, self._may_have_rows = self._may_have_rows, bool(self._records)
        if had_rows and first != self._checkpoint_first:
            self._checkpoint_first = first
            changes.drop.append((kind, first))

    def load(self, record: R, now_ms: int) -> None:
        """Adds a record from the store; they come sorted by number. Ended records are ignored."""
        if record.began_ms + self.length_ms > now_ms:
            self._records.append(record)
            self._by_name[record.name] = record
