"""Versions: what lets processes of two releases work together, and lets an upgrade be taken back.

Model: a version is a number for everything that processes exchange and store: messages, the rules by which replicas
apply their log, rows, and records in etcd. A cluster works at one version, which never falls. This release serves at
the versions from OLDEST_PEER to NEWEST, and reads the data of all since OLDEST_DATA.
Invariant: nothing that a version introduces is sent, logged or stored while the cluster works at a lower one. So until
an operator finishes an upgrade, the last release can read everything.

Each feature that the last release lacks has a name here. Earlier ones matter only to the replay of old logs, and are
named in shadow_nodes/core/machine/log_versions.py.
docs/design/versions.md has the rules for changes.
"""

from shadowq.protocol.errors import ProtocolError

OLDEST_DATA = 1
"""The oldest version of checkpoints, backups and etcd's records that can be read. It never rises.

Handshakes name it as the sender's oldest version: a peer may refuse one that is above the version of its shards.
"""
OLDEST_PEER = 6
"""The version of the last release: the oldest at which a cluster serves, and that a peer may speak."""
NEWEST = 7

# --- version 6 -------------------------------------------------------------------------------------------------------

PACED_WRITES = 6
"""Nodes know the message Pace."""
PAUSED_RETENTION = 6
"""A pause does not count against retention periods (machine/pauses.py, OutboxMessage.paused_ms)."""
KEPT_EXPIRED = 6
"""A queue can ask that every expired message become a dead letter (TaskRules.keeps_expired)."""
CANCELLED_FLIGHTS = 6
"""A cancelled task keeps its FIFO group and its place in flight until its consumer stops (tasks/completion.py)."""
ORDERED_REPAIRS = 6
"""An operator's act that passes over a FIFO message in flight leaves the rest of its group (Repair.job)."""
SHORT_REPAIRS = 6
"""An operator's act adopts only the messages that it must, and few in each entry (tasks/operator_repairs.py)."""
PERMITTED_REDRIVES = 6
"""A move task returns dead letters only to the queues that its starter may send to (Redrive.permitted)."""
KEPT_FAILURES = 6
"""A failed task is dropped only if its worker allows that (WorkReport.may_drop, Refusal.NO_DEAD_LETTER_QUEUE).
Otherwise its retention period is renewed."""
LONG_LEASES = 6
"""ChangeVisibility keeps a task with a status for any time, in steps of up to 12 hours. Report keeps any message so."""
RESTARTED_RETENTION = 6
"""The retention period of a task's dead letter begins when the task fails (machine/dead_letters.py)."""
RATE_PERIODS = 6
"""A rate limit can have another period than a second (Limits.period_ms). A purge keeps the groups' rates."""
NAMED_DUPLICATES = 6
"""The name of a deduplicated send refers to the task that it duplicates (tasks/names.py)."""
KEPT_COPIES = 6
"""A refused copy goes to its subscription's dead-letter queue, with its source and reason (Recipient.refusal). A queue
delivers its outbox before it is deleted. A copy for a missing queue goes to its source's dead-letter queue. Where there
is none, it goes to the source's keeper (Settle.keeper)."""
BOUND_CONSENT = 6
"""A new queue gets what was meant for its name only if its creator may (QueueMetadata.closed_to, reply_owner)."""
REPORTED_ENCRYPTION = 6
"""Every node tells its managers whether it encrypts."""
RECORDED_REVOCATIONS = 6
"""etcd records which access keys and operators were revoked (metadata/revocations.py)."""
KEY_LIFE_CYCLE = 6
"""Access keys expire, and are rotated and changed (AccessKeyRecord.expires_ms)."""
BOUNDED_ACTS = 6
"""Every manager takes the parameter ``bound`` of an operator's act, so a step can hand one out."""
RELAYED_ROWS = 6
"""Queues and topics take the rows of a database's outbox (AcceptRows)."""
HISTORY = 6
"""Replicas note events, keep a queue's history for its own time, and undo deletes (history.py, Undo, EraseHistory)."""
MANY_SUBSCRIPTIONS = 6
"""A topic has more than 100 subscriptions, and its record is then compressed (QueueMetadata.compressed)."""
PURGED_CALLS = 6
"""After a purge, a FIFO queue still knows the retries of earlier sends (idempotency/fifo_deduplication.py)."""
BARRED_PURGES = 6
"""A purge is refused if a later attempt of its call has left a bar (Purge.attempt)."""
LATECOMERS = 6
"""A message that enters the tail when its delay ends can be found by its key (backlog/disk_tail.py)."""


class WrongReleaseError(ProtocolError):
    """The peer's release cannot work at the cluster's version. The text says what to start there."""


BOTH_WAYS = "upgrade through 0.6.0 and finish there, or stop all old processes and then start the new release"
"""How a cluster gets here from a version below OLDEST_PEER."""


def check_peer(peer: str, newest: int, cluster_version: int) -> None:
    """Raise WrongReleaseError unless a peer that knows the versions up to ``newest`` can work beside this release.

    The remedy comes first in the text: the reason for which a link is closed has 123 bytes, and the rest is cut off.
    """
    if newest < OLDEST_PEER:
        raise WrongReleaseError(f"release too old: {BOTH_WAYS} ({peer} runs one before 0.6.0)")
    if newest < NEWEST and cluster_version < OLDEST_PEER:
        raise WrongReleaseError(f"cluster too old: {BOTH_WAYS} ({peer} still works at version {cluster_version})")
    if newest < cluster_version:
        raise WrongReleaseError(
            f"{peer} runs an old release: start the new release there. The cluster was upgraded to version "
            f"{cluster_version}, and the old one knows {newest} at most"
        )
