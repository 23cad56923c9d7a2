"""Whether a send to a FIFO queue is a duplicate: by its deduplication id or its body, per queue or per group.

Model: a purge frees the ids for new calls. Since version 6 their records stay, and name the call that has made them.
A call's outcome goes to the call log only if no record tells it: it was a duplicate, or a newer record has its id.
A database's row counts as sent ``age_ms`` before it arrives, so two sends are duplicates only if their times are close.
Invariant: within the window, all attempts of a call get the same outcome for an id, whatever is purged between them.
"""

import hashlib

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.idempotency.call_log import SentItem, is_bundle
from shadow_nodes.core.machine.idempotency.expiring_records import Duplicate
from shadow_nodes.core.machine.state import State
from shadowq.protocol.commands import FINGERPRINT_BYTES, NO_FINGERPRINT, Content, Send, Sent


def id_of(state: State, content: Content) -> str:
    if content.deduplication_id or not state.settings.content_based_deduplication:
        return content.deduplication_id
    return hashlib.sha256(content.body.encode("utf-8", "surrogatepass")).hexdigest()


def call_of(state: State, command: Send, place: int) -> bytes | None:
    """The fingerprint of the call that has sent this message, or b"". A bundle has one for each message."""
    if state.version < log_versions.PURGED_CALLS:
        return None
    start = place * FINGERPRINT_BYTES if is_bundle(command.calls) else 0
    call = command.calls[start : start + FINGERPRINT_BYTES]
    return b"" if call == NO_FINGERPRINT else call


def original_of(
    state: State, content: Content, name: str, call: bytes | None, *, logs: bool, age_ms: int = 0
) -> SentItem | None:
    """After a change of DeduplicationScope, ids from before still count, in their old scope. Version 1 forgets them.

    ``logs``: the call gets this outcome.
    """
    per_group = state.settings.deduplication_scope_group
    original = _original(state, _scoped(content, name, per_group), call, logs, age_ms)
    is_mixed = state.now_ms < state.scopes_mixed_until_ms and state.version >= log_versions.SQS_DEDUPLICATION
    if is_mixed and not original:
        return _original(state, _scoped(content, name, not per_group), call, logs, age_ms)
    return original


def _original(state: State, scoped: str, call: bytes | None, logs: bool, age_ms: int) -> SentItem | None:
    if (record := state.duplicates.get(scoped, state.now_ms)) is None or not is_needed(state, record):
        return None
    if call and call == record.call:
        return record.outcome
    if call and (found := state.call_log.find(_fingerprint(call, scoped), state.now_ms)):
        return found[0].sent_from(0, 1)[0]
    if _is_purged(state, record) or abs(_later_by_ms(state, age_ms, record)) >= state.duplicates.length_ms:
        return None
    if logs:
        _log_outcome(state, call, record)
    return record.outcome


def remember(
    state: State,
    content: Content,
    name: str,
    sent: tuple[int, tuple[int, int, int]],
    call: bytes | None,
    *,
    age_ms: int,
) -> None:
    scoped = _scoped(content, name, state.settings.deduplication_scope_group)
    if (former := state.duplicates.get(scoped, state.now_ms)) is not None:
        if _later_by_ms(state, age_ms, former) < 0 and not _is_purged(state, former):
            return  # The newer send must stay protected.
        _log_outcome(state, former.call, former)
    state.duplicates.put(Duplicate(sent[0], scoped, state.now_ms, *sent[1], call, age_ms))


def _later_by_ms(state: State, age_ms: int, record: Duplicate) -> int:
    return (state.now_ms - age_ms) - (record.began_ms - record.age_ms)


def is_needed(state: State, record: Duplicate) -> bool:
    """Other records change no result, whether or not they are still in memory or in the store."""
    return record.call is not None or not _is_purged(state, record)


def _is_purged(state: State, record: Duplicate) -> bool:
    return record.number < state.table.purged_below and state.version >= log_versions.SQS_DEDUPLICATION


def _log_outcome(state: State, call: bytes | None, record: Duplicate) -> None:
    if call:
        state.call_log.add((_fingerprint(call, record.name), 0, 0, Sent([record.outcome])), state.now_ms)


def _fingerprint(call: bytes, scoped: str) -> bytes:
    """Of one message of a call. Which entries of a batch come to this shard may differ between its attempts."""
    return hashlib.sha256(call + scoped.encode("utf-8", "surrogatepass")).digest()[:FINGERPRINT_BYTES]


def _scoped(content: Content, name: str, per_group: bool) -> str:
    """The deduplication id, with the group id if the scope is the group.

    The length makes (group, id) pairs unique. No id of SQS has a NUL, so they never equal an id without a group.
    """
    return f"\0{len(content.group_id)}:{content.group_id}{name}" if per_group else name
