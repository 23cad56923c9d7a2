"""Chooses the rows that go to one destination next.

Model: a row is *ready* while its ``retry_at`` is NULL. A lane sends ready rows by position, from a cursor. Any other
row is *set aside*: it was refused, it is held for an operator, it may have been sent before, or an earlier row of its
FIFO group is set aside. Such a row never becomes ready again. A *walk* goes over these rows by group and position, and
sends those that are due. Batches of the two kinds take turns.
Invariants: no ready row comes before the cursor. No row passes an earlier one of its FIFO group. A row that may have
been sent before is sent only if its queue's history lacks it, or an operator has released it.
"""

import json
import time
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, NamedTuple

from shadowq.outbox.arrivals import POSITION_MAX
from shadowq.outbox.binding import Binding, log
from shadowq.outbox.database import OutboxError
from shadowq.outbox.schema import HELD
from shadowq.outbox.session import Session
from shadowq.outbox.streams import Doubt, Stream, delete_rows, record_error
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.relaying import (
    BATCH_BYTES_MAX,
    BATCH_ROWS_MAX,
    CLUSTER,
    INQUIRY_ROWS_MAX,
    RELEASED,
    Inquiry,
    Outcome,
)

INQUIRY_REST_S: Final = 30.0
"""After an inquiry has failed, a lane makes no other for so long, so that its other rows go on."""
TIME_DIGITS_MAX: Final = 18
FOR_ANOTHER_CLUSTER: Final = "it was submitted to another cluster, and one database feeds one cluster"
OF_FORMER_CLUSTER: Final = "it was inserted while this database, or the one that it is a copy of, fed another cluster"
NO_HISTORY: Final = "it may have been sent before, and its queue's history does not reach back to its insert"
BOTH_WENT_BACK: Final = "it may have been sent before its queue was restored or created again"


class _Key(NamedTuple):
    """What the choice needs of a row. ``cluster`` and ``released`` are its attributes CLUSTER and RELEASED."""

    position: int
    id: str
    group: bytes
    size_bytes: int
    created_ms: int
    retry_at: float | None
    cluster: str
    released_ms: int


@dataclass
class _Walk:
    """One pass over the rows that are set aside. It takes those that were due at ``until_s``, ``before`` a position.

    The history is being searched for the rows in ``asked``, from ``resume`` on. It lacks those in ``absent``.
    """

    until_s: float
    before: int
    cursor: tuple[bytes, int] = (b"", 0)
    has_moved_rows: bool = False
    skipped: set[str] = field(default_factory=set)
    asked: dict[str, _Key] = field(default_factory=dict)
    resume: tuple[str, int] = ("", 0)
    absent: set[str] = field(default_factory=set)


class Lane:
    """One thread at a time takes its steps, while another may call ``offer`` and set ``wants_walk``."""

    def __init__(self, session: Session, binding: Binding, destination: str) -> None:
        self._session, self._binding, self.destination = session, binding, destination
        self._stream, self._fifo = Stream(session, binding, destination), destination.endswith(".fifo")
        self._offers: deque[tuple[int, int]] = deque()
        self._start, self._end = POSITION_MAX, 0
        self._walk: _Walk | None = None
        self._walks_next, self._inquires_at_s, self._doubt = False, 0.0, Doubt()
        self.wants_walk = self.may_be_open = self.is_full = False

    def offer(self, first: int, last: int) -> None:
        """Ready rows may have come between these positions: see arrivals.py."""
        self._offers.append((first, last))

    def take_offers(self) -> None:
        while self._offers:
            first, last = self._offers.popleft()
            self._start = min(self._start, first) if self._start <= self._end else first
            self._end = max(self._end, last)

    @property
    def has_work(self) -> bool:
        return bool(self._offers or self._start <= self._end or self._walk or self.wants_walk or self.may_be_open)

    def step(self, resend_after_s: float) -> bool:
        """Do about one batch's work. Return False if that has to wait for another relay, or for room in the queue.

        Another relay's open batch is sent again if nobody has tried it for ``resend_after_s``. Raises ShadowQError.
        """
        self.take_offers()
        if self._stream.is_open():
            return self._went_on(self._stream.resend(resend_after_s))
        self.may_be_open = False
        if self._stream.doubt != self._doubt:
            self._doubt, self.wants_walk, self._walk = self._stream.doubt, self.wants_walk or bool(self._walk), None
        has_ready = self._start <= self._end
        self._walks_next = bool(self._walk or self.wants_walk) and not (has_ready and self._walks_next)
        return self._walk_on() if self._walks_next else not has_ready or self._send_ready()

    def _went_on(self, outcome: Outcome | None) -> bool:
        self.is_full = bool(outcome and outcome.waits_for and not (outcome.stored or outcome.refused))
        return outcome is not None and not self.is_full

    # --- ready rows ------------------------------------------------------------------------------------------------

    def _send_ready(self) -> bool:
        which = """retry_at IS NULL AND (destination, position) >= (:name, :start) AND destination <= :name
            ORDER BY destination, position"""
        found = self._keys(which, BATCH_ROWS_MAX, start=self._start)
        keys = [key for key in found if key.position <= self._end]
        self._start = keys[0].position if keys else self._start
        if keys and (self._hold(keys) or self._set_aside(filter(self._is_in_doubt, keys))):
            self.wants_walk = True
            return True
        if keys and self._fifo and self._set_aside(self._behind_others(keys)):
            return True
        outcome = self._stream.send(_batch_of(keys)) if keys else Outcome()
        gone = {*outcome.stored, *outcome.refused} if outcome else set()
        is_all = len(found) < BATCH_ROWS_MAX or len(keys) < len(found)
        after = self._end + 1 if is_all else keys[-1].position + 1
        self._start = next((key.position for key in keys if key.id not in gone), after)
        return self._went_on(outcome)

    def _behind_others(self, keys: list[_Key]) -> list[_Key]:
        query = """SELECT CAST(id AS text) FROM shadowq_outbox AS own WHERE {has_id} AND (
            SELECT 1 FROM shadowq_outbox AS other WHERE other.retry_at IS NOT NULL
            AND other.destination = own.destination AND other.group_id = own.group_id LIMIT 1) IS NOT NULL"""
        one_of_each = {key.group: key.id for key in keys}
        found = {row_id for (row_id,) in self._session.rows(query, ids=json.dumps(list(one_of_each.values())))}
        return [key for key in keys if one_of_each[key.group] in found]

    def _set_aside(self, keys: Iterable[_Key]) -> bool:
        """These rows are due at once. Return whether there are any."""
        if ids := [key.id for key in keys]:
            statement = "UPDATE shadowq_outbox SET retry_at = coalesce(retry_at, 0) WHERE {has_id}"
            self._session.change(statement, ids=json.dumps(ids))
        return bool(ids)

    # --- rows that are set aside -----------------------------------------------------------------------------------

    def _walk_on(self) -> bool:
        if (walk := self._walk) is None:
            self.wants_walk, before = False, min(self._start, self._end + 1)
            walk = self._walk = _Walk(self._session.rows("SELECT {now}")[0][0], before)
        if walk.asked:
            return self._inquire(walk)
        if not (due := self._due(walk)) or self._hold(due):
            return True
        batch = due[:BATCH_ROWS_MAX]
        if any(self._is_in_doubt(key) and key.id not in walk.absent for key in batch):
            walk.absent &= {key.id for key in due}
            walk.asked = {key.id: key for key in due if self._is_in_doubt(key) and key.id not in walk.absent}
            return True
        ids = _batch_of(batch)
        query = "SELECT CAST(id AS text) FROM shadowq_outbox WHERE {has_id} {skip_locked}"
        if locked := {*ids} - {row_id for (row_id,) in self._session.rows(query, ids=json.dumps(ids))}:
            walk.skipped |= locked  # Somebody is repairing them.
            return True
        outcome = self._stream.send(ids)
        walk.has_moved_rows |= bool(outcome and outcome.stored)
        return self._went_on(outcome)

    def _due(self, walk: _Walk) -> list[_Key]:
        """Return the due rows of the walk's next page, and move its cursor to the first of them, or past the page."""
        which = """retry_at IS NOT NULL AND (destination, group_id, position) >= (:name, {given_group}, :start)
            AND destination <= :name ORDER BY destination, group_id, position"""
        page = self._keys(which, INQUIRY_ROWS_MAX, group=walk.cursor[0], start=walk.cursor[1])
        due, blocked = list[_Key](), None
        for key in page:
            is_due = (key.retry_at or 0) <= walk.until_s and key.position < walk.before and key.id not in walk.skipped
            if is_due and key.group != blocked:
                due.append(key)
            elif self._fifo:
                blocked = key.group
        if due:
            walk.cursor = due[0].group, due[0].position
        elif len(page) == INQUIRY_ROWS_MAX:
            walk.cursor = page[-1].group, POSITION_MAX if self._fifo else page[-1].position + 1
        else:
            self._walk, self.wants_walk = None, self.wants_walk or walk.has_moved_rows
        return due

    # --- rows that may have been sent before -----------------------------------------------------------------------

    def _is_in_doubt(self, key: _Key) -> bool:
        doubt = self._doubt
        last_ms = doubt.noted_ms if doubt.replaces else doubt.sent_ms
        return self._stream.has_begun and key.created_ms <= last_ms and key.released_ms < doubt.noted_ms

    def _hold(self, keys: list[_Key]) -> bool:
        """Hold those rows about which no history can tell. Return whether there are any."""
        try:
            bound = self._binding.bound()
        except OutboxError:
            raise
        except ShadowQError as error:
            record_error(self._session, [key.id for key in keys[:BATCH_ROWS_MAX]], str(error))
            raise
        reasons: dict[str, list[str]] = {}
        for key in keys if bound.cluster else ():
            if key.cluster not in ("", str(bound.cluster)):
                reason = FOR_ANOTHER_CLUSTER
            elif not key.cluster and max(key.created_ms, key.released_ms) < bound.rebound_ms:
                reason = OF_FORMER_CLUSTER
            elif key.created_ms < self._doubt.unknown_ms and key.released_ms < self._doubt.noted_ms:
                reason = BOTH_WENT_BACK
            else:
                continue
            reasons.setdefault(reason, []).append(key.id)
        for reason, ids in reasons.items():
            self._mark_held(ids, reason)
        return bool(reasons)

    def _mark_held(self, ids: Collection[str], reason: str) -> None:
        statement = f"UPDATE shadowq_outbox SET error = :reason, retry_at = {HELD} WHERE {{has_id}}"
        self._session.change(statement, reason=f"It is held, since {reason}.", ids=json.dumps(list(ids)))
        log.error(
            "%d rows for %s are held (see shadowq outbox held), each since %s", len(ids), self.destination, reason
        )

    def _inquire(self, walk: _Walk) -> bool:
        """The rows after the doubt's ``sent_ms`` go on whenever the history cannot tell."""
        rows = [(key.id, key.group.decode(errors="replace"), key.created_ms) for key in walk.asked.values()]
        new = {key.id for key in walk.asked.values() if key.created_ms > self._doubt.sent_ms}
        now_ms, cluster = self._session.now_ms(), self._binding.bound().cluster
        is_resting, outcome = time.monotonic() < self._inquires_at_s, Outcome(absent=list(new))
        try:
            if not is_resting:
                outcome = self._binding.ask(Inquiry(self.destination, cluster, now_ms, rows, walk.resume))
        except ShadowQError as error:
            log.warning("the old rows for %s cannot be checked now: %s", self.destination, error)
            record_error(self._session, [one for one in walk.asked if one not in new][:BATCH_ROWS_MAX], str(error))
            self._inquires_at_s = time.monotonic() + INQUIRY_REST_S
            return True
        skipped = walk.asked.keys() - new if is_resting else set()
        delete_rows(self._session, walk.asked.keys() & outcome.stored)
        if unknown := (walk.asked.keys() - new) & {*outcome.unknown}:
            self._mark_held(unknown, NO_HISTORY)
        answered = {*outcome.stored, *outcome.absent, *outcome.unknown, *skipped}
        walk.asked = {row_id: key for row_id, key in walk.asked.items() if row_id not in answered}
        walk.absent, walk.resume = walk.absent.union(outcome.absent, new & answered), outcome.resume
        walk.skipped |= skipped
        walk.has_moved_rows |= bool(outcome.stored)
        return True

    def _keys(self, which: str, count_max: int, **parameters: object) -> list[_Key]:
        sqlite = self._session.database.sqlite
        tag = """CAST(json_extract(attributes, '$."{}"') AS text)""" if sqlite else "attributes ->> '{}'"
        query = f"""SELECT position, CAST(id AS text), {{group_bytes}}, {{size}}, created, retry_at,
            {tag.format(CLUSTER)}, {tag.format(RELEASED)} FROM shadowq_outbox WHERE {which} LIMIT {count_max}"""
        found = self._session.rows(query, name=self.destination, **parameters)
        return [
            _Key(
                position,
                row_id,
                bytes(group),
                size,
                round(1000 * max(created, 0)),
                retry_at,
                cluster or "",
                _ms(released),
            )
            for position, row_id, group, size, created, retry_at, cluster, released in found
        ]


def _ms(text: str | None) -> int:
    return int(text) if text and text.isdecimal() and len(text) <= TIME_DIGITS_MAX else 0


def _batch_of(keys: list[_Key]) -> list[str]:
    totals = accumulate(key.size_bytes for key in keys)
    return [key.id for key, total in zip(keys, totals, strict=True) if total <= BATCH_BYTES_MAX or key is keys[0]]
