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

# --- version 7 -------------------------------------------------------------------------------------------------------

CLUSTER_IDS = 7
"""The cluster has an id (ClusterVersion.cluster_id), by which a database's outbox knows the cluster that it feeds."""
COUNTED_REDRIVES = 7
"""A shard counts the messages that each message move task has moved (commands/redrive.py)."""
ERASED_VALUES = 7
"""A message that only stores a value under its name erases the name's former value (tasks/names.py)."""
DATED_ROWS = 7
"""Deduplication counts from a row's insert, and shards tell which rows they may have had (commands/relayed_rows.py)."""
WHOLE_MOVES = 7
"""Dead letters, redrives and moves follow the table in moves.py, and a returning task waits for its unique key."""
ERASED_STATUSES = 7
"""An erasure of the history also removes the statuses of tasks that have ended (tasks/ended_tasks.py)."""
FOLLOWERS = 7
"""A queue that ShadowQ has made records what protects its sources (QueueMetadata.sources), and may have ProtectLike."""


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
