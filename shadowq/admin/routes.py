"""The admin API: every route with its query, body, answer and role.

Managers serve this table, clients make their requests from it, and docs/reference/admin-api.md is generated from it.
Invariant: no session of the console can add an operator, join a node, or read a backup.
"""

from typing import Any, Final

from shadowq.admin import (
    access,
    backup,
    causes,
    checkup,
    consumers,
    drills,
    log,
    messages,
    placement,
    queues,
    recovery,
    rollbacks,
    status,
    storage,
    topics,
    traffic,
)
from shadowq.admin.route import Empty, Get, Named, Post, Route
from shadowq.drill_report import Published
from shadowq.protocol import bridging, transfers
from shadowq.protocol.commands import Exported
from shadowq.protocol.copies import STEP_BYTES_MAX
from shadowq.protocol.joining import Announcement
from shadowq.protocol.topics import COPY_BYTES_MAX

# --- health and monitoring -------------------------------------------------------------------------------------------

HEALTH = Get[Empty, status.Health]("/healthz", "anyone", "Check that the manager runs.")
READY = Get[Empty, bytes]("/readyz", "anyone", "Check that it can serve clients; 503 if not.", encoding="text")
METRICS = Get[Empty, bytes]("/metrics", "anyone", "Read its Prometheus metrics.", encoding="text")
STATUS = Get[status.StatusQuery, status.Status](
    "/admin/status",
    "look",
    "Show processes, queues and replicas.",
    console=True,
    role_with={"digest": "administer"},  # all nodes stop their work to compute it
)
CHECKUP = Get[checkup.CheckupQuery, checkup.Checkup | checkup.EtcdRoster](
    "/admin/checkup", "look", "Show one manager's view of links, clocks, disks and etcd."
)
REGIONS = Get[Empty, status.Regions](
    "/admin/regions", "look", "Show processes, shard counts, drains and recent promotions.", console=True
)
ACTIVITY = Get[traffic.ActivityQuery, traffic.Activity](
    "/admin/activity", "look", "Measure current traffic, for up to two seconds.", console=True
)
OWN_ACTIVITY = Get[traffic.ActivityQuery, traffic.OwnActivity](
    "/admin/activity/requests", "look", "Measure one manager's traffic.", internal=True
)
OWN_CONTENTS = Get[traffic.ActivityQuery, dict[str, traffic.Contents]](
    "/admin/activity/contents", "look", "Count the messages of one manager's shards.", internal=True
)
CONSUMERS = Get[queues.QueueQuery, consumers.QueueConsumers](
    "/admin/consumers", "look", "List a queue's consumers at all managers.", console=True
)
TROUBLES = Get[traffic.ActivityQuery, consumers.Troubles](
    "/admin/troubles", "look", "List queues that are paused, failing, or without working consumers."
)
OWN_SIGNS = Get[consumers.SignsQuery, consumers.OwnSigns](
    "/admin/consumers/own", "look", "Show what one manager knows of queues' consumers.", internal=True
)
REQUESTS = Get[traffic.RequestsQuery, traffic.RecentRequests](
    "/admin/requests", "look", "Search clients' recent requests."
)
USAGE = Get[traffic.UsageQuery, traffic.UsagePage](
    "/admin/usage", "look", "Read a page of hourly usage.", needs_etcd=True
)

# --- queues and messages ---------------------------------------------------------------------------------------------

QUEUES = Get[queues.QueuesQuery, queues.QueuesPage]("/admin/queues", "look", "List queues, or topics.", console=True)
CREATE_QUEUE = Post[Named, queues.NewQueue, queues.CreatedQueue](
    "/admin/queues", "administer", "Create a queue, and its dead-letter queue.", console=True, needs_etcd=True
)
CHANGE_QUEUE = Post[queues.ChangeQuery, queues.Settings, Empty](
    "/admin/queues/change",
    "administer",
    "Set attributes or tags of a queue or topic.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
    rejects_empty=True,
)
QUEUE_CONTENTS = Get[queues.QueueQuery, queues.QueueContents](
    "/admin/queues/contents",
    "look",
    "Count a queue's messages, and get the bound for an act on them.",
    console=True,
    needs_shards="all",
)
DELETE_QUEUE = Post[queues.DeleteQuery, None, Empty](
    "/admin/queues/delete",
    "administer",
    "Delete a queue or topic.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
    rejects_empty=True,
)
CREATE_TOPIC = Post[Named, queues.Settings, Named](
    "/admin/topics", "administer", "Create a topic.", console=True, needs_etcd=True, rejects_unknown=True
)
TEST_PUBLISH = Post[topics.TopicQuery, topics.TestMessage, topics.Matches](
    "/admin/topics/test",
    "operate",
    "Tell which subscriptions would get a message, without publishing it.",
    console=True,
    rejects_unknown=True,
    body_bytes_max=2 * COPY_BYTES_MAX,
)
SUBSCRIBE = Post[topics.SubscribeQuery, topics.SubscriptionSettings, topics.Subscribed](
    "/admin/subscriptions",
    "administer",
    "Subscribe a queue to a topic.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
)
CHANGE_SUBSCRIPTION = Post[topics.SubscriptionQuery, topics.SubscriptionSettings, Empty](
    "/admin/subscriptions/change",
    "administer",
    "Set attributes of a subscription.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
)
UNSUBSCRIBE = Post[topics.SubscriptionQuery, None, Empty](
    "/admin/subscriptions/remove",
    "administer",
    "Remove a subscription.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
)
QUEUE_SETTINGS = Get[queues.SettingsQuery, queues.QueueDetails](
    "/admin/queue-settings",
    "look",
    "Show a queue's or topic's attributes, schedules, subscribers and tags.",
    role_with={"bodies": "read"},
    console=True,
)
PAUSE = Post[queues.PauseQuery, None, queues.QueuePause](
    "/admin/pause", "operate", "Pause a queue's deliveries.", console=True, needs_etcd=True, rejects_unknown=True
)
UNPAUSE = Post[queues.UnpauseQuery, None, queues.QueuePause](
    "/admin/unpause", "operate", "Resume a queue's deliveries.", console=True, needs_etcd=True, rejects_unknown=True
)
SET_MAX_RATE = Post[queues.MaxRateQuery, None, queues.QueuePause](
    "/admin/max-rate", "operate", "Set a queue's MaxRate.", console=True, needs_etcd=True, rejects_unknown=True
)
SHARDS = Get[queues.QueueQuery, queues.QueueShards]("/admin/shards", "look", "List a queue's shards.")
SET_SHARDS = Post[queues.SetShardsQuery, None, queues.QueueShards](
    "/admin/shards", "operate", "Change a queue's sharding.", needs_etcd=True
)
MESSAGES = Get[messages.MessagesQuery, messages.MessagesPage](
    "/admin/messages",
    "look",
    "List messages without receiving them.",
    role_with={"bodies": "read"},
    console=True,
    needs_shards="all",
    rejects_unknown=True,
    rejects_empty=True,
)
CAUSES = Get[causes.CausesQuery, causes.CausesStep](
    "/admin/messages/causes",
    "look",
    "Group messages by source, function and error: one step.",
    role_with={"bodies": "read"},
    console=True,
    needs_shards="all",
    rejects_unknown=True,
    rejects_empty=True,
)
ACT_ON_MESSAGES = Post[messages.MessagesQuery, None, messages.ActStep](
    "/admin/messages",
    "operate",
    "Copy, move, redrive, release or delete messages: one step.",
    console=True,
    needs_shards="all",
    rejects_unknown=True,
    rejects_empty=True,
)
SEND_MESSAGE = Post[messages.MessagesQuery, messages.NewMessage, messages.SentMessage](
    "/admin/messages/send",
    "operate",
    "Send a message.",
    console=True,
    needs_shards="one",
    rejects_unknown=True,
    rejects_empty=True,
    body_bytes_max=2 * COPY_BYTES_MAX,  # JSON escapes the quotes of an envelope once more.
)
LOG = Get[log.LogQuery, log.LogLine](
    "/admin/log",
    "look",
    "Stream a queue's operation log.",
    role_with={"bodies": "read"},
    encoding="lines",
    console=True,
)
REPLAY = Post[log.ReplayQuery, None, log.ReplayLine](
    "/admin/replay", "operate", "Copy the messages of a queue's log into another queue.", encoding="lines"
)
UNDO = Post[log.UndoQuery, None, log.ReplayLine](
    "/admin/undo",
    "operate",
    "Put deleted messages back into their queue.",
    encoding="lines",
    console=True,
    rejects_unknown=True,
    rejects_empty=True,
)
TRACE = Get[log.TraceQuery, log.TraceLine](
    "/admin/trace",
    "look",
    "Tell what happened to messages.",
    role_with={"bodies": "read"},
    encoding="lines",
    console=True,
    rejects_unknown=True,
)
HISTORY = Get[queues.QueueQuery, log.QueueHistory](
    "/admin/history", "look", "Show how far back a history is complete.", console=True
)
SET_HISTORY = Post[log.SetHistoryQuery, None, log.QueueHistory](
    "/admin/history", "administer", "Set for how long a history is kept.", needs_etcd=True, rejects_unknown=True
)
ERASE_HISTORY = Post[queues.QueueQuery, None, log.QueueHistory](
    "/admin/history/erase", "administer", "Erase a queue's history.", rejects_unknown=True
)

# --- placement and membership ----------------------------------------------------------------------------------------

LATENCY = Get[Empty, placement.Latency]("/admin/latency", "look", "Show the latency between regions.", console=True)
EXPLAIN = Get[placement.ShardQuery, placement.Explanation](
    "/admin/explain", "look", "Rank the possible placements of a queue."
)
PROMOTE = Post[placement.PromoteQuery, None, placement.Promoted](
    "/admin/promote",
    "operate",
    "Move a queue's primary and owner to a region.",
    console=True,
    needs_etcd=True,
    needs_shards="one",
)
REBALANCE = Get[Empty, placement.Rebalance]("/admin/rebalance", "look", "Plan promotions that spread the primaries.")
DEMAND = Get[Empty, placement.Demands](
    "/admin/demand", "look", "Show where the clients of one manager's shards are.", internal=True
)
DRAIN_PROGRESS = Get[placement.DrainQuery, placement.DrainState](
    "/admin/drain", "look", "Show the progress of a drain.", console=True
)
DRAIN = Post[placement.DrainQuery, None, placement.DrainState](
    "/admin/drain", "operate", "Move primaries and owners off a node or region.", console=True, needs_etcd=True
)
EVACUATION_PROGRESS = Get[placement.DrainQuery, placement.DrainState](
    "/admin/evacuate", "look", "Show the progress of an evacuation."
)
EVACUATE = Post[placement.DrainQuery, None, placement.DrainState](
    "/admin/evacuate", "operate", "Move all replicas off a node or region.", console=True, needs_etcd=True
)
JOIN = Post[Empty, Announcement, Empty](
    "/admin/join", "administer", "Register a node.", internal=True, audit="operators"
)
FORGET = Post[placement.NodeQuery, None, Empty](
    "/admin/forget", "administer", "Remove a node that will not return.", console=True, needs_etcd=True
)
FORGET_OUTBOX = Post[checkup.OutboxQuery, None, Empty](
    "/admin/outboxes/forget", "administer", "Stop reporting the outbox of a database that is gone."
)
STORAGE = Get[Empty, storage.Storage](
    "/admin/storage", "look", "Show the state of each node's data at rest.", console=True
)
SCRUB = Post[Empty, None, storage.Storage]("/admin/scrub", "administer", "Make every node begin a scrub.")
ENCRYPTION = Get[Empty, storage.EtcdEncryption](
    "/admin/encryption", "look", "Show which keys the records in etcd need.", needs_etcd=True
)
REENCRYPT = Post[Empty, None, storage.EtcdEncryption](
    "/admin/encryption", "administer", "Give some records in etcd the current key.", needs_etcd=True
)
UPGRADE = Get[Empty, status.UpgradeState]("/admin/upgrade", "look", "Show whether an upgrade can be finished.")
FINISH_UPGRADE = Post[Empty, None, status.UpgradeState](
    "/admin/upgrade", "administer", "Finish an upgrade. Repeat it until no shard is behind."
)

# --- access ----------------------------------------------------------------------------------------------------------

KEYS = Get[Empty, access.KeyList]("/admin/keys", "look", "List access keys, without secrets.", console=True)
CREATE_KEY = Post[Empty, access.NewKey, access.CreatedKey](
    "/admin/keys", "administer", "Create an access key.", console=True, needs_etcd=True
)
ROTATE_KEY = Post[access.RotateQuery, access.Successor, access.RotatedKey](
    "/admin/keys/rotate",
    "administer",
    "Create a key with the grants of another, which then expires.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
)
CHANGE_KEY = Post[access.KeyQuery, access.KeyChange, access.KeyRow](
    "/admin/keys/change",
    "administer",
    "Change an access key's grants or expiry.",
    console=True,
    needs_etcd=True,
    rejects_unknown=True,
)
REVOKE_KEY = Post[access.KeyQuery, None, Empty](
    "/admin/keys/revoke", "administer", "Revoke an access key.", console=True, needs_etcd=True
)
OPERATORS = Get[Empty, access.OperatorList]("/admin/operators", "look", "List operators.", console=True)
ADD_OPERATOR = Post[Named, access.NewOperator, Empty](
    "/admin/operators", "administer", "Add an operator.", needs_etcd=True
)
REMOVE_OPERATOR = Post[Named, None, Empty](
    "/admin/operators/remove", "administer", "Remove an operator.", needs_etcd=True
)
REMOVE_POLICY = Post[queues.QueueQuery, None, Empty](
    "/admin/policy/remove", "administer", "Remove a queue's policy, whatever it denies.", needs_etcd=True
)

# --- disasters and drills --------------------------------------------------------------------------------------------

ROLLED_BACK = Get[Empty, rollbacks.RolledBack](
    "/admin/restored", "look", "List queues that wait because disks were rolled back."
)
ACCEPT_ROLLBACK = Post[rollbacks.WithoutQuery, None, rollbacks.RolledBack](
    "/admin/restored", "administer", "Unblock rolled-back queues, and accept their loss.", needs_etcd=True
)
UNLISTED = Get[Empty, rollbacks.UnlistedQueues](
    "/admin/unlisted", "look", "List queues that nodes hold but etcd lacks."
)
PUT_BACK = Post[rollbacks.PutBackQuery, None, rollbacks.PutBack](
    "/admin/unlisted", "administer", "Put a queue back into etcd.", needs_etcd=True
)
RECOVERY_PLAN = Get[Empty, recovery.Plan]("/admin/recovery", "look", "Plan a recovery from a lost quorum.")
RECOVER = Post[rollbacks.WithoutQuery, None, recovery.Attempt]("/admin/recovery", "administer", "Carry out a recovery.")
RECOVERY_HISTORY = Get[Empty, recovery.History]("/admin/recovery/history", "look", "List recovered queues.")
RECOVERY_EXPORT = Get[recovery.ExportQuery, recovery.ExportPage](
    "/admin/recovery/export", "read", "Export the messages that only an abandoned store holds.", rejects_unknown=True
)
DRILLS = Get[drills.DrillsQuery, drills.DrillList | drills.OneDrill](
    "/admin/drills", "look", "List drills, or show one.", console=True, needs_etcd=True
)
PUBLISH_DRILL = Post[Empty, Published, Empty](
    "/admin/drills", "administer", "Store a drill's progress or report.", internal=True
)

# --- backup and restore ----------------------------------------------------------------------------------------------

BACKUP_CATALOG = Get[backup.CatalogQuery, bytes](
    "/admin/backup/catalog",
    "administer",
    "Read queues, operators and access keys, with secrets.",
    encoding="msgpack",
    internal=True,
)
BACKUP_MARK = Get[backup.MarkQuery, bytes](
    "/admin/backup/mark", "look", "Find the end of a shard's log.", encoding="msgpack", internal=True
)
BACKUP_MARKS = Get[backup.MarksQuery, bytes](
    "/admin/backup/marks", "look", "Find the ends of several shards' logs.", encoding="msgpack", internal=True
)
BACKUP_COPY = Get[backup.CopyQuery, bytes](
    "/admin/backup/copy", "administer", "Stream a replica's snapshot or log.", encoding="binary", internal=True
)
BACKUP_RECORD = Get[Empty, backup.BackupRecord](
    "/admin/backup/record", "look", "Show when the last good backup was made.", internal=True, needs_etcd=True
)
REPORT_BACKUP = Post[Empty, backup.BackupRecord, Empty](
    "/admin/backup/record", "administer", "Report a backup, or a problem.", internal=True, needs_etcd=True
)
RESTORE_RESERVE = Post[backup.CheckQuery, bytes, None](
    "/admin/restore/reserve", "administer", "Reserve a queue's name and nodes.", encoding="msgpack", internal=True
)
RESTORE_LOAD = Post[backup.LoadQuery, bytes, bytes](
    "/admin/restore/load",
    "administer",
    "Load a part of a shard.",
    encoding="msgpack",
    internal=True,
    body_bytes_max=STEP_BYTES_MAX,
)
RESTORE_PUBLISH = Post[Empty, bytes, None](
    "/admin/restore/publish", "administer", "Make a restored queue visible.", encoding="msgpack", internal=True
)
RESTORE_ABORT = Post[Named, None, None](
    "/admin/restore/abort", "administer", "Abort the restore of a queue.", encoding="msgpack", internal=True
)
RESTORE_ACCESS = Post[backup.CheckQuery, bytes, int](
    "/admin/restore/access", "administer", "Restore access keys and operators.", encoding="msgpack", internal=True
)

# --- bridges ---------------------------------------------------------------------------------------------------------

_BRIDGING: Final[dict[str, Any]] = {"encoding": "msgpack", "internal": True, "audit": "each minute"}

BRIDGE_QUEUE = Get[queues.BridgeQuery, queues.BridgedQueue](
    "/admin/bridge", "look", "Count the messages that wait for a bridge.", internal=True
)
BRIDGE_IMPORT = Post[queues.BridgeQuery, list[bridging.Run], list[bridging.Progress]](
    "/admin/bridge/import", "operate", "Store numbered messages, each once.", **_BRIDGING
)
BRIDGE_EXPORT = Post[queues.BridgeQuery, bridging.Fetch, Exported](
    "/admin/bridge/export", "operate", "Confirm a batch, and fetch the next.", **_BRIDGING
)
BRIDGE_DIVERT = Post[queues.BridgeQuery, str, list[str]](
    "/admin/bridge/divert", "operate", "Move a waiting batch to the named queue; answers the message ids.", **_BRIDGING
)
BRIDGE_SEND = Post[queues.BridgeQuery, transfers.Deliver, list[transfers.Outcome]](
    "/admin/bridge/send", "operate", "Send a batch.", **_BRIDGING
)
BRIDGE_RECEIVE = Post[queues.BridgeQuery, transfers.Poll, list[transfers.Message]](
    "/admin/bridge/receive", "operate", "Receive a batch.", **_BRIDGING
)
BRIDGE_RECEIPTS = Post[queues.BridgeQuery, transfers.Receipts, list[str]](
    "/admin/bridge/receipts",
    "operate",
    "Delete messages or change their visibility; answers the invalid receipts.",
    **_BRIDGING,
)

TABLE: Final[dict[str, Route[Any, Any, Any]]] = {
    name: one for name, one in dict(globals()).items() if isinstance(one, Route)
}
"""All of the above, by name."""
