"""Deliberate faults in the code for clients' retries. See mutations.py.

Random seeds seldom reach "a shard opens without the bars". It is covered by
tests/unit/distribution_manager/core/sharding/test_retry_lookup.py.
"""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

_RETRIES = f"{NODE}/machine/idempotency/retries.py"

RETRY_MUTATIONS = (
    Mutation(
        "retries: a first attempt that comes after its retry is stored",
        f"{NODE}/machine/commands/sending.py",
        "if settled := retries.settled_messages(state, command):",
        "if settled := []:",
        "none",
    ),
    Mutation(
        "retries: only the first call of a bundle is logged",
        f"{NODE}/machine/commands/sending.py",
        "record = (command.calls, session, counter)",
        "record = (command.calls[:12], session, counter)",
        "bundles",
    ),
    Mutation(
        "retries: a restart forgets the calls",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "if row.retries is not None:",
        "if False:",
        "files",
    ),
    Mutation(
        "retries: only the home shard is asked",
        f"{MANAGER}/sharding/retry_lookup.py",
        "[] if is_for_home else",
        "[] if True else",
        "calm-shards",
    ),
    Mutation(
        "retries: a shard that was closed meanwhile is not asked",
        _RETRIES,
        '(shard_state != "idle" or state.idle_since_ms.get(number, horizon_ms) > horizon_ms)',
        'shard_state == "open"',
        "calm-shards",
    ),
    Mutation(
        "retries: a shard opens without the bars",
        f"{MANAGER}/sharding/autoscaler.py",
        "if opening and ended.summaries[queue.home].has_bars:",
        "if False:",
        "calm-shards",
    ),
    Mutation(
        "retries: a receive leaves its earlier messages in flight",
        f"{MANAGER}/sharding/queue_poll.py",
        "if isinstance(result, Recalled) and result.handles:",
        "if False:",
        "calm-shards",
    ),
    Mutation(
        "retries: an abandoned receive still takes messages",
        f"{NODE}/machine/commands/receiving.py",
        "if retries.barred(state, command):",
        "if False:",
        "none",
    ),
    Mutation(
        "retries: a receive recalls the messages of its whole bundle",
        f"{NODE}/machine/idempotency/call_log.py",
        "if is_bundle(self.calls) else",
        "if False else",
        "bundles",
    ),
    Mutation(
        "retries: the commit acknowledges a send that is left out",
        f"{MANAGER}/shard/leader.py",
        " and not request.needs_result:",
        ":",
        "none",
    ),
    Mutation(
        "retries: an unnumbered send is not looked up",
        _RETRIES,
        "if is_looked_up and (",
        "if False and (",
        "none",
    ),
)
