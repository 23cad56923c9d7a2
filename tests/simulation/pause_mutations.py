"""Deliberate faults in pauses. See mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

_ATTRIBUTES = f"{MANAGER}/queue_config/queue_attributes.py"

PAUSE_MUTATIONS = (
    Mutation(
        "pause: it counts against the retention period",
        f"{NODE}/machine/commands/settings_and_upgrade.py",
        "if state.version >= log_versions.PAUSED_RETENTION:",
        "if False:",
        "pauses",
    ),
    Mutation(
        "pause: only the owner holds receives back",
        f"{NODE}/machine/commands/receiving.py",
        "if settings.pause is not None and state.pause_end_ms > now_ms:",
        "if False:",
        "pauses",
    ),
    Mutation(
        "pause: older settings replace it",
        _ATTRIBUTES,
        "shard), record_for_log(metadata, shard))",
        "shard))",
        "pauses",
    ),
    Mutation(
        "pause: it is acknowledged when the home shard has it",
        _ATTRIBUTES,
        "for shard in metadata.live_shards",
        "for shard in metadata.live_shards[:1]",
        "pauses",
    ),
)
