"""Deliberate faults in delegated commits. See mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

_REPLICATION = f"{MANAGER}/shard/replication_and_commit.py"

DELEGATION_MUTATIONS = (
    Mutation(
        "delegated: the node answers before its write",
        f"{NODE}/delegated_commits.py",
        "if message.seq > max(replica.written_seq, replica.committed.seq):",
        "if False:",
    ),
    Mutation(
        "delegated: any two votes are a quorum",
        _REPLICATION,
        "*(ballot.held_with(follower) for ballot in self._ballots))",
        "_Ballot([*self.followers.values()], 2).held_with(follower))",
    ),
    Mutation(
        "delegated: what was sent counts as a vote",
        _REPLICATION,
        "one.next_seq - 1 if one is follower else one.matched",
        "one.next_seq - 1",
    ),
)
