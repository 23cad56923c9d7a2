"""The versions 2 to 6, at which the rules for applying a log changed.

Model: logs and backups are replayed under the rules of their time, and each new shard begins at version 1. Its owner
raises it with an Upgrade entry before any other command. The features of the newest version, which managers know too,
are in shadowq/protocol/versions.py.
Invariant: a released rule never changes. tests/unit/shadow_nodes/recorded_logs/ checks that.
"""

# --- version 2 -------------------------------------------------------------------------------------------------------

LOGGED_QUEUE_RECORDS = 2
"""A shard's log has its queue's record."""
SHARD_TIME = 2
"""A shard's time measures durations, apart from Unix time."""
RISING_NUMBERS = 2
"""Message keys and outbox numbers rise with the time."""
SHARDED_QUEUES = 2
"""Queues may have several shards (Offer, Watch), and shards a size."""
ASYNCHRONOUS_QUEUES = 2
"""One replica may acknowledge a send (Entry.first_node)."""
DEEP_QUEUES = 2
"""Deep queues have a tail (machine/backlog/memory_window.py)."""
TASKS = 2
"""Tasks, fair queues, copies, schedules and repairs of messages (tasks.py)."""
BRIDGES = 2
"""Bridges have commands (machine/commands/bridging.py)."""
EXPIRING_SOURCES = 2
"""Sources of messages have a time, and can be forgotten (Forget)."""
FIFO_TURNS = 2
"""Groups of a FIFO queue take turns."""
SQS_DEDUPLICATION = 2
"""A purge forgets deduplication ids. A change of DeduplicationScope forgets none."""
DEAD_LETTER_HISTORY = 2
"""Dead letters keep their receive count and times, and get their message id as deduplication id."""
LATE_VISIBILITY_CHANGES = 2
"""Standard queues accept changes of visibility that come late, or by an older handle."""
WIDER_DIGESTS = 2
"""A digest covers the state that this version adds."""

# --- version 3 -------------------------------------------------------------------------------------------------------

CLIENT_RETRIES = 3
"""Retries of sends and receives are recognised (Attempted, Recall, Bars)."""
CLAIMS = 3
"""A replica set says whether it is settled, so that successors can claim the shard."""
MORE_FIFO_IN_FLIGHT = 3
"""A FIFO queue has 120,000 messages in flight, not 20,000."""
NONBLOCKING_DEAD_LETTERS = 3
"""Dead letters do not close their FIFO groups."""
DEAD_LETTER_RETARGETING = 3
"""Dead letters get another target if their queue was deleted (Settle.instead)."""
BOUNDED_PAYLOADS = 3
"""An entry moves MOVED_PER_ENTRY_BYTES_MAX to the outbox at most. Rows of sessions refer to the contents of tasks. A
digest has only the first contents of the outbox."""
TASK_FAILURES = 3
"""Tasks keep the failures of their attempts, and their dead letters say why they have ended (tasks/failures.py). A
delivery that a worker has not begun is no attempt (WorkReport.unstarted). A task that expires while it waits for
dependencies has failed."""
CANCEL_RUNNING = 3
"""Tasks in flight can be cancelled (Cancel.running)."""

# --- version 4 -------------------------------------------------------------------------------------------------------

CALLS_RUN_ONCE = 4
"""Unnumbered attempts are looked up (UNNUMBERED), and so are batches with invalid entries (Attempted.skipped), changes
of visibility, purges and cancellations (their ``call``), and changes of queues (calls/ in etcd). A late heartbeat does
not hide a task that was given back. An unnumbered receive undoes no change of visibility. Purges and deletions are
bound to their queue's id."""
LOANS = 4
"""A bridge's receive is no attempt, its delete is a move, and its send evicts nothing."""
LOST_MESSAGES = 4
"""A content that is damaged on every replica gets a stand-in, which nobody receives (damage.py)."""

# --- version 5 -------------------------------------------------------------------------------------------------------

RESUMED_WORKFLOWS = 5
"""A redriven task keeps its id and its dependencies (tasks/dependencies.py). A status is kept while its dead letter, or
a task that depends on it, may still run (tasks/ended_tasks.py)."""
TASK_RETENTION = 5
"""A task that expires becomes a dead letter. It does not expire while it runs, or waits for a retry or for another task
(tasks/retention.py). Delays and retries may be as long as a year."""
LARGE_RESULTS = 5
"""Results may be larger than progress, and then have rows of their own (tasks/ended_tasks.py)."""
EXCLUSIVE_KEYS = 5
"""A unique key can be held until its task ends, whatever the queue says, also in a FIFO queue (EXCLUSIVE_KEY_PREFIX).
The unique key of a schedule may be any text."""
OUTBOX_LANES = 5
"""Each target of an outbox has a lane of its own, and all copies of a message share one row (machine/outbox.py)."""
TOPICS = 5
"""There are topics (topics.py, Publish), and grants for them."""

# --- version 6 -------------------------------------------------------------------------------------------------------

PAUSED_RETENTION = 6
"""A pause does not count against retention periods (machine/pauses.py, OutboxMessage.paused_ms)."""
KEPT_EXPIRED = 6
"""A queue can ask that every expired message become a dead letter (TaskRules.keeps_expired)."""
CANCELLED_FLIGHTS = 6
"""A cancelled task keeps its FIFO group and its place in flight until its consumer stops (tasks/completion.py)."""
ORDERED_REPAIRS = 6
"""An operator's act that passes over a FIFO message in flight leaves the rest of its group (Repair.job)."""
SHORT_REPAIRS = 6
"""An operator's act adopts only the messages that it must, and few in each entry (tasks/operator_repairs.py)."""
KEPT_FAILURES = 6
"""A failed task is dropped only if its worker allows that (WorkReport.may_drop, Refusal.NO_DEAD_LETTER_QUEUE).
Otherwise its retention period is renewed."""
LONG_LEASES = 6
"""ChangeVisibility keeps a task with a status for any time, in steps of up to 12 hours. Report keeps any message so."""
RESTARTED_RETENTION = 6
"""The retention period of a task's dead letter begins when the task fails (machine/dead_letters.py)."""
RATE_PERIODS = 6
"""A rate limit can have another period than a second (Limits.period_ms). A purge keeps the groups' rates."""
NAMED_DUPLICATES = 6
"""The name of a deduplicated send refers to the task that it duplicates (tasks/names.py)."""
KEPT_COPIES = 6
"""A refused copy goes to its subscription's dead-letter queue, with its source and reason (Recipient.refusal). A queue
delivers its outbox before it is deleted. A copy for a missing queue goes to its source's dead-letter queue. Where there
is none, it goes to the source's keeper (Settle.keeper)."""
RELAYED_ROWS = 6
"""Queues and topics take the rows of a database's outbox (AcceptRows)."""
HISTORY = 6
"""Replicas note events, keep a queue's history for its own time, and undo deletes (history.py, Undo, EraseHistory)."""
PURGED_CALLS = 6
"""After a purge, a FIFO queue still knows the retries of earlier sends (idempotency/fifo_deduplication.py)."""
BARRED_PURGES = 6
"""A purge is refused if a later attempt of its call has left a bar (Purge.attempt)."""
LATECOMERS = 6
"""A message that enters the tail when its delay ends can be found by its key (backlog/disk_tail.py)."""
