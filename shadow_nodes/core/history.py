"""A replica's retained log as the history of its queue: since when it is complete, when it expires, and searches in it.

Model: a queue's history lasts for a time. The log also keeps the earlier entries that brought the messages of that
time, since they have the bodies. Replicas decide alone, so they may differ in what they keep.
Invariant: nothing is read from here that was erased, or belongs to a queue without history.
"""

from collections.abc import Iterator
from itertools import batched

from msgspec.structs import replace

from shadow_nodes.core.logged_outcomes import (
    chunks_of,
    first_happened,
    identities_in,
    outcomes_between,
    without_arrivals,
)
from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.replica_checkpoints import expire_log
from shadow_nodes.core.retained_log import checked_entry
from shadowq.protocol.commands import encode
from shadowq.protocol.envelopes import ENCODED_MARKS
from shadowq.protocol.history import ERASED, Earlier, Search, contents_in, has_text, spellings
from shadowq.protocol.limits import KIB, MIB
from shadowq.protocol.log_pages import LogPage
from shadowq.protocol.node_messages import Position

CATCH_UP_MS = 60_000
"""The log of a queue without history stays for this long, so that a replica that lags needs no snapshot."""
SPAN_ENTRIES_MIN, SPAN_ENTRIES_MAX = 32, 1_024
"""A search takes the outcomes of so many entries at once. It adapts the number to STEP_BYTES_MAX."""
STEP_ENTRIES_MAX, STEP_BYTES_MAX = 32, 128 * KIB
"""A search reads so much of the log before the node does other work. That takes about half a millisecond."""
EARLIER_ENTRIES_MAX, EARLIER_BYTES_MAX = 4_096, MIB

SearchStep = tuple[list[int], int]
"""A step has its finds, newest first, and the seq at which a search would go on, or 0 at the end."""


def period_ms(replica: Replica, default_ms: int) -> int:
    return default_ms if (asked_ms := replica.machine.settings.history_ms) is None else asked_ms


def erased_seq(replica: Replica) -> int:
    return replica.machine.position_of(ERASED)


def size_bytes(replica: Replica) -> int:
    return replica.retained.size_bytes + replica.checkpoints.log_bytes


def _start_seq(replica: Replica) -> int:
    """The entries after this one may be read."""
    if replica.machine.settings.history_ms == 0:
        return replica.durable_seq
    return max(replica.log.start.seq, min(erased_seq(replica), replica.durable_seq))


def kept_since_ms(replica: Replica) -> int:
    """The replica has all that has happened from this Unix time on, or ever if it is 0. Raises DamagedError."""
    if not (seq := _start_seq(replica)):
        return 0
    if seq >= replica.durable_seq:
        return replica.machine.eventful_unix_ms + 1
    first_ms = replica.retained.entry_ms(seq + 1)
    happened = first_happened(replica.retained.chunks(seq, seq + 1), seq)
    return min(first_ms, happened.previous_ms) + 1 if happened else first_ms


def horizon_ms(replica: Replica, now_ms: int, default_ms: int) -> int:
    """As ``kept_since_ms``, but what has outlasted the queue's period does not count."""
    since_ms, expired_ms = kept_since_ms(replica), now_ms - period_ms(replica, default_ms)
    is_young = not since_ms and (not replica.durable_seq or replica.retained.entry_ms(1) > expired_ms)
    return 0 if is_young else max(since_ms, expired_ms)


def read_page(replica: Replica, after_seq: int, since_ms: int | None, horizon: int) -> LogPage:
    """With ``since_ms``, the page begins with the first entry of this time or later."""
    retained, start_seq, end_seq = replica.retained, _start_seq(replica), replica.durable_seq
    after_seq = max(start_seq, after_seq if since_ms is None else retained.seq_before(since_ms, end_seq))
    entries = retained.read(after_seq, end_seq)
    last_seq = entries[-1].seq if entries else 0
    outcomes = outcomes_between(retained.chunks(after_seq, last_seq), after_seq, last_seq) if entries else []
    data = [one.data for one in entries]
    return LogPage(replica.log.at(start_seq), end_seq, after_seq, data, outcomes, horizon, erased_seq(replica))


def expire(replica: Replica, before_ms: int) -> None:
    """Delete the entries that were erased, or that no history since this Unix time needs. Raises DamagedError."""
    retained, end_seq = replica.retained, replica.durable_seq
    seq = retained.seq_before(before_ms, end_seq)
    if seq > replica.log.start.seq:
        seq = retained.seq_before(needed_since_ms(replica, before_ms), end_seq)
    expire_log(replica, max(seq if seq > replica.log.start.seq else 0, erased_seq(replica)))


def needed_since_ms(replica: Replica, since_ms: int) -> int:
    """A history since this Unix time needs the log from the send of its oldest message on. Raises DamagedError."""
    if replica.machine.settings.history_ms == 0 or replica.machine.version < log_versions.HISTORY:
        return since_ms
    seq = replica.retained.seq_before(since_ms, replica.durable_seq)
    happened = first_happened(replica.retained.chunks(seq, seq + 1), seq)
    return min(since_ms, happened.oldest_ms if happened else replica.machine.oldest_unix_ms)


def search(replica: Replica, asked: Search) -> Iterator[SearchStep]:
    """Each step reads a little. The steps end early if the replica's log is replaced between two of them."""
    log, steps = replica.log, _search(replica, asked)
    while replica.log is log and not replica.installing and (step := next(steps, None)):
        yield step


def _search(replica: Replica, asked: Search) -> Iterator[SearchStep]:
    retained = replica.retained
    up_to_seq = min(asked.up_to_seq or replica.durable_seq, replica.durable_seq)
    first_seq = retained.seq_before(asked.since_ms, up_to_seq) if asked.since_ms else 0
    span, places = SPAN_ENTRIES_MIN, {identity: place for place, identity in enumerate(asked.messages)}
    while (seq := max(first_seq, _start_seq(replica), up_to_seq - span)) < up_to_seq:
        chunks = retained.chunks(seq, up_to_seq)
        if asked.messages:
            for chunk in chunks:
                yield [places.pop(one) for one in places.keys() & identities_in(chunk)], up_to_seq
            if not places:
                break
        elif not asked.needles:
            yield from _with_text(replica, chunks, asked, seq, up_to_seq)
        yield _with_needles(chunks, asked.needles, seq, up_to_seq)[::-1], (up_to_seq := seq)
        is_light = sum(map(len, chunks)) <= STEP_BYTES_MAX
        span = min(2 * span, SPAN_ENTRIES_MAX) if is_light else max(span // 2, SPAN_ENTRIES_MIN)
    yield [], 0


def _with_text(
    replica: Replica, chunks: list[bytes], asked: Search, after_seq: int, up_to_seq: int
) -> Iterator[SearchStep]:
    """Search one span. Most entries only deliver or delete, and are not read."""
    seqs = set(range(after_seq + 1, up_to_seq + 1))
    wanted = asked.filter.body or next(iter(asked.filter.attributes), "")
    texts = [one.encode() for one in (*spellings(wanted), *ENCODED_MARKS)]
    for chunk in chunks:
        seqs -= without_arrivals(chunk)
        yield [], up_to_seq
    for batch in batched(sorted(seqs, reverse=True), STEP_ENTRIES_MAX, strict=False):
        found, seq = set[int](), 0
        while (seq := max(seq, _start_seq(replica))) < batch[0]:
            entries = replica.store.read_entries(replica.shard, {one for one in batch if one > seq}, STEP_BYTES_MAX)
            joined = b"".join([one.data for one in entries])  # Python has a faster algorithm for long texts.
            candidates = {one.seq: one.data for text in texts if text in joined for one in entries if text in one.data}
            found.update(at for at, data in candidates.items() if _brings(data, asked))
            if (seq := entries[-1].seq if entries else batch[0]) < batch[0]:
                yield [], up_to_seq
        yield sorted(found, reverse=True), (up_to_seq := batch[-1] - 1)


def _with_needles(chunks: list[bytes], needles: list[bytes], after_seq: int, up_to_seq: int) -> list[int]:
    def has_one(data: bytes) -> bool:
        return any(needle in data for needle in needles)

    candidates = outcomes_between(filter(has_one, chunks), after_seq, up_to_seq)
    return sorted({seq for seq, outcomes in candidates if has_one(encode(outcomes))})


def _brings(data: bytes, asked: Search) -> bool:
    operations = checked_entry(data).operations
    return any(has_text(content, asked.filter) for one in operations for content in contents_in(one.command))


def read_earlier(replica: Replica, position: Position) -> Earlier | None:
    """Return the entries up to ``position``, for a replica whose log begins after it, or None if there are none."""
    start_seq, end_seq, count = _start_seq(replica), position.seq, EARLIER_ENTRIES_MAX
    if not start_seq < end_seq <= replica.durable_seq or replica.log.at(end_seq) != position:
        return None
    while True:
        seq = max(start_seq, end_seq - count)
        entries = replica.store.read_log(replica.shard, seq, end_seq, EARLIER_BYTES_MAX)
        if entries[-1].seq == end_seq:
            outcomes = outcomes_between(replica.retained.chunks(seq, end_seq), seq, end_seq)
            return Earlier(replica.log.at(seq), entries, chunks_of(sorted(dict(outcomes).items())))
        count = max(1, min(len(entries), count // 2))


def without_expired(earlier: Earlier, expired_seq: int) -> Earlier | None:
    """Another replica may still have what this one has deleted on purpose."""
    if earlier.start.seq >= expired_seq:
        return earlier
    gone, entries = (
        [one for one in earlier.entries if (one.seq > expired_seq) is is_kept] for is_kept in (False, True)
    )
    start = Position(gone[-1].epoch, gone[-1].seq, gone[-1].attempt)
    outcomes = [chunk for chunk in earlier.outcomes if chunk[0] > expired_seq]
    return replace(earlier, start=start, entries=entries, outcomes=outcomes) if entries else None
