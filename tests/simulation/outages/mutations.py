"""Deliberate faults in claims, most with the test of test_claims.py that finds it, and in verdicts."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation


def _mutation(name: str, path: str, before: str, after: str, test: str) -> Mutation:
    return Mutation(f"claims: {name}", path, before, after, "outages", test=f"test_claims.py::test_{test}")


CLAIM_MUTATIONS = (
    Mutation(
        "claims: a command that equals any waiting one is dropped",
        f"{MANAGER}/shard/sequencer.py",
        "if command != next((one for one in reversed(self.internal) if type(one) is type(command)), None):",
        "if command not in self.internal:",
        "swarm",
    ),
    Mutation(
        "claims: one node that misses an owner is enough",
        f"{MANAGER}/link_health/failure_detector.py",
        "return at_present and at_present + lately",
        "return at_present and len(self._links.nodes)",
        test="test_outages.py::test_a_little_loss_on_all_links_seldom_moves_an_owner",
    ),
    _mutation(
        "a reserved epoch is used again after a restart",
        f"{MANAGER}/consensus/takeover.py",
        "epoch=replaces + 1 + self._place, attempt=self._env.random_bits(),",
        "epoch=replaces + 1 + self._place, attempt=1,",
        "a_successor_that_restarts_does_not_use_its_epoch_again",
    ),
    _mutation(
        "a set changes while it can be claimed",
        f"{MANAGER}/consensus/membership_changes.py",
        "if change.record.replicas != self.record.replicas and not self._rules_out_claims():",
        "if False:",
        "a_replaced_owner_that_reaches_etcd_changes_no_replica_set",
    ),
    _mutation(
        "a set that is not settled can be claimed",
        f"{NODE}/replica_fencing.py",
        "if not newest.settled or (",
        "if (",
        "a_successor_with_an_old_record_does_not_serve_with_the_old_set",
    ),
    _mutation(
        "a successor changes the record as if etcd named it",
        f"{MANAGER}/consensus/membership_changes.py",
        "self.recorded = takeover.predecessor is None",
        "self.recorded = True",
        "a_second_failure_does_not_wait_for_etcd_either",
    ),
    _mutation(
        "a successor changes the layout before etcd names it",
        f"{MANAGER}/sharding/autoscaler.py",
        "if not leader.membership.recorded:",
        "if False:",
        "a_successor_changes_no_layout_before_etcd_names_it",
    ),
    _mutation(
        "a second failure waits for etcd",
        f"{MANAGER}/consensus/takeover.py",
        "is_later = epoch > self._replaces",
        "is_later = False",
        "a_second_failure_does_not_wait_for_etcd_either",
    ),
    _mutation(
        "an asynchronous queue is taken on suspicion",
        f"{MANAGER}/failover/succession.py",
        " and not may_lose_sends(env, shard)",
        "",
        "an_asynchronous_queue_keeps_its_owner_through_a_short_silence",
    ),
    _mutation(
        "a node that has stalled suspects managers",
        f"{NODE}/manager_links.py",
        "if now_ms >= self._watchful_from_ms:",
        "if True:",
        "nodes_that_have_stalled_suspect_nobody",
    ),
    _mutation(
        "a region that flaps gets its shards back",
        f"{MANAGER}/link_health/failure_detector.py",
        "now_ms - seen_ms >= WELL_AFTER_MS",
        "True",
        "a_region_that_flaps_gets_its_shard_back_only_when_it_has_been_well",
    ),
)

VERDICT_MUTATIONS = tuple(
    Mutation(
        f"verdicts: {name}",
        f"{MANAGER}/health/queue_availability.py",
        before,
        after,
        "outages",
        test="test_verdicts.py",
    )
    for name, before, after in (
        ("no quorum is needed", "return self._without_quorum(shard, record)", "return AVAILABLE"),
        ("all replicas are needed", "needed = quorum(len(record.replicas))", "needed = len(record.replicas)"),
        ("nothing is known", "if informed and me not in informed:", "if informed:"),
    )
)
