"""Deliberate faults in the code for several shards. See ../mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, Mutation


def _fault(name: str, path: str, before: str, after: str, profile: str = "shards") -> Mutation:
    return Mutation(f"shards: {name}", f"{MANAGER}/{path}.py", before, after, profile)


SHARD_MUTATIONS = (
    _fault(
        "the commit answers an Offer",
        "shard/leader",
        "if type(request.command) in without_result:",
        "if isinstance(request.command, tuple(without_result)):",
    ),
    _fault(
        "a send goes elsewhere after silence",
        "sharding/near_shards",
        "refused = type(result)",
        "refused = verdict is Verdict.EXPIRED or type(result)",
    ),
    _fault(
        "a closed shard fails the send",
        "sharding/near_shards",
        "            refused = ",
        "            return answered(request, verdict, result, summary)\n            refused = ",
        "calm-shards",
    ),
    _fault("idle while messages are in flight", "sharding/steps", "not (summary.held or", "not (summary.ready or"),
    _fault(
        "an idle shard opens at once", "sharding/steps", 'return "closed" if wanted or', 'return "open" if wanted or'
    ),
    _fault(
        "closed shards are not read",
        "sharding/dispatcher",
        "live = live_shards_with(queue, self._hinted)",
        'live = queue.shards_in("open")',
    ),
    _fault(
        "one empty shard makes the queue empty",
        "sharding/dispatcher",
        "confirmed = min((",
        "confirmed = max((",
        "calm-shards",
    ),
    _fault(
        "an earlier question confirms a later receive",
        "sharding/dispatcher",
        "inf, max(shard.confirmed, tickets), request",
        "inf, self._tickets + 1, request",
        "calm-shards",
    ),
    _fault(
        "P7, receives go by etcd alone",
        "sharding/dispatcher",
        "live_shards_with(queue, self._hinted)",
        "queue.live_shards",
        "calm-shards",
    ),
    _fault(
        "P7, an empty answer names no shards",
        "shard/leader",
        "Batch([]), if_it_names_shards(self._receives.summary))",
        "Batch([]))",
        "calm-shards",
    ),
    _fault(
        "P7, closed shards are not named", "cluster/shard_layout", 'state != "idle"]', 'state == "open"]', "calm-shards"
    ),
    _fault(
        "P7, nobody is asked who owns a new shard",
        "owner_search",
        "shard not in self._env.directory.shards if",
        "False if",
        "calm-shards",
    ),
    _fault("P7, a former owner waits for etcd", "shard/owner", " or epoch > self.record.epoch", "", "calm-shards"),
    _fault(
        "P7, a manager that is offered a shard waits for etcd",
        "shard/owner",
        "self._cause == change_reasons.HANDOFF or ",
        "",
        "calm-shards",
    ),
)
