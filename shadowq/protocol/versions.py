"""Versions: what lets processes of two releases work together, and lets an upgrade be taken back.

Model: a version is a number for everything that processes exchange and store: messages, the rules by which replicas
apply their log, rows, and records in etcd. A release knows the versions from OLDEST to NEWEST. A cluster works at one
of them. That rises only when an operator finishes an upgrade, and it never falls.
Invariant: nothing that a version introduces is sent, logged or stored while the cluster works at a lower one. So until
an upgrade is finished, the former release can read everything.

    1  release 0.1
    2  release 0.2: a purge also forgets deduplication ids. Dead letters keep their receive count and times, and get
       their message id as deduplication id. Groups of a FIFO queue take turns. Standard queues accept changes of
       visibility that come late, or by an older handle. A change of DeduplicationScope forgets no deduplication ids.
       A shard's log has its queue's record. Queues without a ShadowFactor of their own get what the cluster can hold,
       and grow. Message keys and outbox numbers rise with the time. Deep queues have a tail (machine/window.py).
       Tasks, fair queues, copies and schedules (tasks.py).
       Bridges have commands (machine/bridging.py). Queues are restored from backups (Restore).
       Queues may have several shards (Offer, Watch), and may be asynchronous (Entry.first_node).
       Sources of messages have a time, and can be forgotten (Forget)
    3  release 0.3: a FIFO queue has 120,000 messages in flight, not 20,000. Dead letters do not close their FIFO
       groups, and get another target if their queue was deleted (Settle.instead).
       An entry moves MOVED_PER_ENTRY_BYTES_MAX to the outbox at most. Rows of sessions refer to the contents of tasks.
       A digest has only the first contents of the outbox. Statements of policies may have any Resource, or none.
       Secrets of access keys are encrypted without their passphrase's byte order mark.
       Schedules may have cron expressions that cronsim does not read, such as @daily.
       A delivery that a worker has not begun is no attempt (WorkReport.unstarted).
       Tasks keep the failures of their attempts, and their dead letters say why they have ended (tasks/failures.py).
       Tasks in flight can be cancelled (Cancel.running). Any shard takes tasks (TaskOffer).
       Retries of sends and receives are recognised (Attempted, Recall, Bars).
       Successors claim shards before etcd knows (Pulse, Claim, ReplicaSet.settled).
       Managers tell each other which nodes they reach (ManagerPong.nodes).
       Recoveries from a minority (recovery.py); a recovered shard's outbox gets a new id.
    4  release 0.4:
       WIDER_POLICIES: policies may have set operators and placeholders, and may name sessions and paths.
       CALLS_RUN_ONCE: unnumbered attempts are looked up (UNNUMBERED), and so are batches with invalid entries
       (Attempted.skipped), changes of visibility, purges and cancellations (their ``call``), and changes of queues
       (calls/ in etcd). A late heartbeat does not hide a task that was given back.
       An unnumbered receive undoes no change of visibility. Purges and deletions are bound to their queue's id.
       LOANS: a bridge's receive is no attempt, its delete is a move, and its send evicts nothing.

docs/design/versions.md has the rules for changes.
"""

from __future__ import annotations

from shadowq.protocol.errors import ProtocolError

OLDEST = 1
NEWEST = 4

WIDER_POLICIES = 4
ETCD_REPORTS = 3
"""New in release 0.4, but they need no upgrade: nothing stores them, and release 0.3 ignores them."""
CALLS_RUN_ONCE = 4
LOANS = 4


class WrongReleaseError(ProtocolError):
    """The peer's release cannot work at the cluster's version. The text says what to start there."""


def check_peer(peer: str, oldest: int, newest: int, cluster_version: int) -> None:
    """Raises WrongReleaseError if the peer does not know the version at which the cluster works.

    ``newest`` 0: the peer is of a release that says only ``oldest``, and knows no other.
    """
    known = max(oldest, newest)
    if known < cluster_version:
        # what to do comes first: the reason for which a link is closed has 123 bytes at most, and the rest is cut off
        raise WrongReleaseError(
            f"{peer} runs an old release: start the new release there. The cluster was upgraded to version "
            f"{cluster_version}, and the old one knows {known} at most"
        )
    if oldest > cluster_version:
        raise WrongReleaseError(
            f"{peer} runs a release that needs version {oldest}, but the cluster is at version {cluster_version}: "
            "finish the last upgrade first, or start an older release there"
        )
