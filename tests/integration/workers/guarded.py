"""A cluster of one region that requires access keys."""

from __future__ import annotations

import json
from pathlib import Path

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands

_WORK = ["ReceiveMessage", "ChangeMessageVisibility", "DeleteMessage"]
CONSUMER, READER = ((name, name.ljust(40, "x")) for name in ("consumer", "reader"))
ADMIN, RECEIVER, SINGLE, SLOW, LEAVER = (
    (name, name.ljust(40, "x")) for name in ("admin", "receiver", "single", "slow", "leaver")
)
_FULL = {"grants": [{"actions": ["*"], "queues": ["*"]}]}
_SPECIAL = {
    RECEIVER: {"grants": [{"actions": ["ReceiveMessage"], "queues": ["*"]}]},
    CONSUMER: {"grants": [{"actions": _WORK, "queues": ["*"]}]},
    READER: {"grants": [{"actions": [*_WORK, "GetQueueAttributes"], "queues": ["*"]}]},
    SINGLE: {"connections_max": 1},
    SLOW: {"requests_per_second": 2},
}


def write_keys(data: Path, *keys: tuple[str, str]) -> None:
    records = [
        {"access_key_id": key[0], "user": key[0], "secret": key[1], **_FULL, **_SPECIAL.get(key, {})} for key in keys
    ]
    (data / "keys.json").write_text(json.dumps(records))


def guarded_cluster(data: Path, *settings: str, trace_endpoint: str | None = None) -> LocalCluster:
    write_keys(data, ADMIN, RECEIVER, SINGLE, SLOW, LEAVER, CONSUMER, READER)
    commands = Commands(["--require-auth", f"--keys-file={data}/keys.json", *settings], trace_endpoint)
    return LocalCluster(data, regions=["one"], port=0, streams=True, commands=commands)
