"""A manager's metrics of release 0.1, with their labels and units. They name shards, not queues."""

from __future__ import annotations

from itertools import islice

from distribution_manager.admin.monitoring.queue_metrics import QUEUES_SHOWN_MAX, Family
from distribution_manager.core.manager import ManagerCore
from shadowq.deprecated import metric_help
from shadowq.runtime.slices import one_by_one


async def deprecated_families(core: ManagerCore) -> list[Family]:
    owned = _family("shadowq_owned_shards")
    owned.add("", len(core.ownership.owners))
    epochs, clients = _family("shadowq_shard_epoch"), _family("shadowq_shard_clients_share")
    operations, sent = _family("shadowq_shard_operations_total"), _family("shadowq_shard_messages_sent_total")
    loads, forecasts = _family("shadowq_load"), _family("shadowq_load_forecast")
    over = _family("shadowq_load_over_seconds_total")
    async for owner in one_by_one(list(islice(core.ownership.owners.values(), QUEUES_SHOWN_MAX))):
        shard = f'shard="{owner.shard}"'
        operations.add(shard, owner.traffic.operations_total)
        sent.add(shard, owner.traffic.messages_total)
        weights = owner.traffic.weights(core.env.now.monotonic_ms)
        for region, weight in weights.items():
            clients.add(f'{shard},region="{region}"', weight / sum(weights.values()))
        if owner.leader is not None:
            epochs.add(shard, owner.record.epoch)
        over_ms = core.placer.promoter.over_total_ms(owner.shard)
        for reading in core.placer.promoter.readings(owner.shard):
            signal = f'{shard},signal="{reading.signal}"'
            loads.add(signal, reading.value)
            forecasts.add(signal, reading.forecast)
            over.add(signal, over_ms[reading.signal] / 1000)
    return [owned, epochs, operations, sent, clients, loads, forecasts, over]


def _family(name: str) -> Family:
    return Family(name, "counter" if name.endswith("_total") else "gauge", metric_help(name))
