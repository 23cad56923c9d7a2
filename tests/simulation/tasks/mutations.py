"""Deliberate faults in tasks, schedules and copies. Each name has the check that must find the fault."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

FILTERS = "shadowq/protocol/attribute_filters.py"
ENQUEUE = f"{NODE}/machine/tasks/enqueue.py"
BACKOFF = f"{NODE}/machine/tasks/backoff.py"
DEAD_LETTERS = f"{NODE}/machine/dead_letters.py"
DEPENDENCIES = f"{NODE}/machine/tasks/dependencies.py"
COMPLETION = f"{NODE}/machine/tasks/completion.py"
FAILURES = f"{NODE}/machine/tasks/failures.py"
LANES = f"{NODE}/machine/tasks/priority_order.py"
REPORTING = f"{NODE}/machine/tasks/worker_reports.py"
DEQUEUE = f"{NODE}/machine/tasks/dequeue.py"
TIMERS = f"{NODE}/machine/tasks/timers.py"
COPIES = f"{NODE}/machine/fan_out.py"
SENDING = f"{NODE}/machine/commands/sending.py"
HANDLES = f"{NODE}/machine/commands/delete_and_visibility.py"
RETENTION = f"{NODE}/machine/tasks/retention.py"
ENDED = f"{NODE}/machine/tasks/ended_tasks.py"
RESUMING = f"{NODE}/machine/tasks/resuming.py"
RUNS = f"{MANAGER}/shard/schedule_runs.py"

_FAULTS = (
    ("starvation: priorities are always strict", ENQUEUE, ", rules.advantage_ms)", ", 1 << 40)"),
    ("priority: it counts half", ENQUEUE, ", rules.advantage_ms)", ", rules.advantage_ms // 2)"),
    ("fairness: nobody is noisy", LANES, "group.load.is_noisy(index.load, now_ms)", "False"),
    ("turns: a FIFO group keeps its place", LANES, "group.turn = state.table.take_key()", "group.turn = 0"),
    (
        "order: a FIFO receive skips a task",
        DEQUEUE,
        "priority_order.behind(state, task) if",
        "(task := priority_order.behind(state, task)) and priority_order.behind(state, task) if",
    ),
    ("in flight: a late heartbeat ignores the limits", HANDLES, "not dequeue.may_fly_again(state, message)", "False"),
    ("in flight: plain messages do not count", f"{NODE}/machine/state.py", "limits.in_flight - self.in_flight", "room"),
    (
        "rate: a second is short",
        f"{NODE}/machine/tasks/fairness_and_rate_limits.py",
        "RATE_STEP_MS + 1_000",
        "RATE_STEP_MS + 900",
    ),
    (
        "rate: a group counts only first receives",
        LANES,
        "    if group.id:",
        "    if group.id and delivery.number == 1:",
    ),
    ("delay: it ends early", TIMERS, "_due(index.delays, now_ms, budget)", "_due(index.delays, now_ms + 200, budget)"),
    (
        "backoff: it counts from the receive",
        DEQUEUE,
        "delivery.until_ms + wait_ms",
        "delivery.last_ms + wait_ms",
    ),
    (
        "deadline: it is a second late",
        ENQUEUE,
        "max(options.expires_unix_ms -",
        "max(options.expires_unix_ms + 1_000 -",
    ),
    (
        "expiry: retention begins late",
        ENQUEUE,
        "task.since_ms = message.sent_ms",
        "task.since_ms = message.sent_ms + 3_000",
    ),
    ("dependencies: one of two is enough", DEPENDENCIES, "in options.after:", "in options.after[:1]:"),
    (
        "dependencies: any end counts as done",
        COMPLETION,
        '"" if releases_dependents(status) else',
        '"" if True else',
    ),
    (
        "unique: a receive frees the key",
        ENQUEUE,
        "if until_ms > state.now_ms else None",
        "if until_ms > state.now_ms and not ((task := state.find(key)) and task.delivery.number) else None",
    ),
    ("unique: the key is free early", ENQUEUE, "state.now_ms + unique_ms if", "state.now_ms + unique_ms // 2 if"),
    ("schedules: late runs are not made up", RUNS, "unix_ms - self._settings.retention_ms", "unix_ms - 500"),
    (
        "schedules: a new owner repeats runs",
        SENDING,
        "state.schedules[command.schedule] = command.through_unix_ms",
        "pass",
    ),
    (
        "copies: every filter is a prefix",
        "shadowq/protocol/attribute_filters.py",
        "else text == pattern",
        "else text.startswith(pattern)",
    ),
    (
        "duplicates: a repeated copy is taken",
        SENDING,
        "if message.number <= last:",
        "if message.number <= last and not message.copy:",
    ),
    ("notices: none for a failure", COMPLETION, " or task.key >= index.inherited_below", ""),
    (
        "dead letters: they are dropped",
        DEAD_LETTERS,
        "))\n    _put(state, dead_letter, is_task=bool(failure))",
        "))",
    ),
    ("progress: a former consumer saves it", HANDLES, " and message.delivery.number == number:", ":"),
    ("leases: a former worker's report counts", REPORTING, "0 < number == message", "0 < number <= message"),
    ("leases: a late report ends the wait for a retry", REPORTING, "_is_given_back(state, message, report)", "False"),
    ("status: a report renews half of the lease", REPORTING, "report.ms, is_h", "report.ms // 2, is_h"),
    ("backoff: a report's delay is ignored", BACKOFF, "max(delay_ms, _backoff_ms", "max(0, _backoff_ms"),
    ("dead letters: a report of failure drops the task", REPORTING, "Action.DEAD_LETTER", "Action.DROP"),
    (
        "progress: a report of a retry saves none",
        REPORTING,
        "if report.text:",
        "if report.text and report.course is Course.KEEP:",
    ),
    ("attempts: one that never began counts", REPORTING, "task.unstarted += 1", "pass"),
    ("attempts: a retry looks like a crash", FAILURES, "task.accounted = task.delivery.number", "pass"),
    ("status: a failure is forgotten", FAILURES, "    if failures:", "    if False:"),
    ("status: it is forgotten early", TIMERS, "now_ms - state.settings.rules.status_ms", "now_ms - 1_000"),
    (
        "cancel: it ends a task in flight",
        COMPLETION,
        "command.running and state.version >= log_versions.CANCEL_RUNNING",
        "True",
    ),
    ("resurrected: a cancelled task stays", COMPLETION, "end(state, found, Phase.CANCELLED)", "pass"),
    ("order: a cancelled task frees its group", COMPLETION, "if _holds_others_back(state, found):", "if False:"),
    ("unexpected: a topic keeps originals", SENDING, "if not settings.keeps_originals:", "if False:"),
    ("empty: the summary overlooks a task", TIMERS, "plain.ready + index.offer,", "plain.ready + index.offer // 2,"),
    (
        "lost: a task expires with its timeout",
        TIMERS,
        "dequeue.give_back(state, task, task.delivery)",
        "completion.end(state, task, Phase.EXPIRED)",
    ),
    (
        "digest: a start forgets the load",
        f"{NODE}/machine/tasks/task_index.py",
        "self.load = stored.load",
        "self.load = ConsumerLoad(stored.load.in_flight)",
    ),
)

_WORKFLOW_FAULTS = (
    (
        "dead letters: an expired task is dropped",
        RETENTION,
        "Action.DEAD_LETTER if _has_new_rules(state, task) else",
        "Action.DROP if _has_new_rules(state, task) else",
    ),
    ("dead letters: a task expires in flight", RETENTION, "if task.phase is Phase.IN_FLIGHT and", "if False and"),
    (
        "dead letters: a task expires while its dependency lives",
        RETENTION,
        "any(_may_release(state, key) for key in task.waits_for) or _has_active_parent(state, task)",
        "False",
    ),
    ("dead letters: a release renews no period", DEPENDENCIES, "retention.outlast(state, task, state.now_ms)", "pass"),
    ("dead letters: a retry renews no period", RETENTION, "if is_limited or report.snoozed", "if report.snoozed"),
    ("dead letters: a snooze renews no period", RETENTION, " or report.snoozed", ""),
    ("dead letters: a long delay renews no period", RETENTION, " or report.ms > VISIBILITY_TIMEOUT_MAX_MS", ""),
    ("expiry: every retry renews the period", RETENTION, "if is_limited or", "if True or"),
    (
        "redrives: a task gets a new id",
        f"{MANAGER}/outbox_delivery.py",
        "resumes=True",
        "resumes=False",
    ),
    (
        "redrives: dependencies stay behind",
        RESUMING,
        "resumed.after if resumed.unmet_unix_ms else ()",
        "()",
    ),
    (
        "redrives: their beginning is ignored",
        RESUMING,
        "max(options.unmet_unix_ms, began_unix_ms)",
        "options.unmet_unix_ms",
    ),
    (
        "dependencies: a redriven task waits for no dead letter",
        DEPENDENCIES,
        "else:\n                _wait_for(state, task, placeholder(task.group_id, ids[-1]))",
        "else:\n                pass",
    ),
    (
        "dead letters: a child that comes first fails",
        DEPENDENCIES,
        "if state.settings.fifo:  # it would",
        "if True:  # it would",
    ),
    (
        "empty: a dependency that comes later releases nobody",
        COMPLETION,
        "index.keys_awaiting(task)):",
        "[task.key]):",
    ),
    ("status: a task waits for what has failed again", DEPENDENCIES, " and other.unix_ms <= unmet_unix_ms", ""),
    (
        "status: a FIFO task waits for a later one",
        DEPENDENCIES,
        "if state.settings.fifo:  # it would",
        "if False:  # it would",
    ),
    ("status: a dead letter's is forgotten", ENDED, "_redrivable_ms(state, status)) > 0", "0) > 0"),
    ("status: a dependency's is forgotten", ENDED, "status_ms and _may_run(state, reader)", "status_ms and False"),
    (
        "status: a dead letter keeps none of its dependencies",
        ENDED,
        "_redrivable_ms(state, ended[1]) > 0",
        "False",
    ),
    ("status: a dependency's is kept for ever", ENDED, "status_ms and _may_run(state, reader)", "status_ms"),
    (
        "results: a large one is not filled in",
        f"{NODE}/machine/machine.py",
        "ended_tasks.with_results(self._base, session_results.with_contents(result))",
        "session_results.with_contents(result)",
    ),
    (
        "status: a brief one has a large result",
        f"{NODE}/machine/tasks/status.py",
        "if command.brief else",
        "if False else",
    ),
    ("unique: an exclusive key ends with its time", ENQUEUE, "if is_exclusive(state, unique_key):", "if False:"),
    (
        "unique: a FIFO queue ignores exclusive keys",
        SENDING,
        "duplicate or _holder_of_exclusive_key(state, content)",
        "duplicate",
    ),
    (
        "unique: a schedule's runs overlap",
        SENDING,
        "(Submit if with_options else Send)(command.messages)",
        "Send([Content(one.body, one.attributes, one.group_id, one.deduplication_id) for one in command.messages])",
    ),
    ("redrives: a task brings names", DEPENDENCIES, "Parents(tuple(ids))", "Parents(options.after)"),
    ("redrives: a met dependency comes back", RESUMING, "or not _has_succeeded(index, one)", "or True"),
    ("redrives: a delay is lost", RESUMING, "until_ms if until_ms > now_ms else 0", "0"),
    (
        "redrives: a deadline is lost",
        RESUMING,
        "as_of(options, due_ms,",
        "as_of(replace(options, expires_unix_ms=0), due_ms,",
    ),
    ("dead letters: a FIFO task fails at once", DEPENDENCIES, "if failure and task.waits_for:", "if False:"),
    (
        "dead letters: a task expires though its dependency is back",
        RETENTION,
        " or _has_active_parent(state, task)",
        "",
    ),
    ("dead letters: a task expires before its head", RETENTION, "if state.settings.fifo:", "if False:"),
    ("dependencies: a key's holder is ignored", DEPENDENCIES, "if lacks_its_key(state, task, options):", "if False:"),
    (
        "redrives: an exclusive key is lost",
        RESUMING,
        "options or NO_OPTIONS",
        "replace(options or NO_OPTIONS, unique_key='')",
    ),
    ("unique: a task does not wait for its key", ENQUEUE, "is_fifo=state.settings.fifo", "is_fifo=True"),
    (
        "notices: all of a task have one id",
        COPIES,
        "{status.message_id} {task.key} {task.sent_ms}",
        "{status.message_id}",
    ),
    ("results: a brief status gives no reason", f"{NODE}/machine/tasks/status.py", "reason=RESULT_LEFT_OUT, ", ""),
)
"""Against the rules that version 5 introduced."""

_CAME_FIRST = "test_a_task_that_came_back_first_does_not_expire_before_its_dependency"
_HOLDER = "test_a_redriven_task_whose_key_is_taken_is_a_dead_letter_again"
_SCRIPTS = {
    "dead letters: a release renews no period": "test_a_release_renews_a_retention_period",
    "dead letters: a retry renews no period": "test_which_retries_renew_a_retention_period",
    "dead letters: a long delay renews no period": "test_which_retries_renew_a_retention_period",
    "expiry: every retry renews the period": "test_which_retries_renew_a_retention_period",
    "status: a task waits for what has failed again": "test_a_redriven_task_fails_if_its_dependency_has_failed_again",
    "status: a dead letter keeps none of its dependencies": "test_a_dead_letter_keeps_the_status_of_its_dependency",
    "redrives: a task brings names": "test_a_reused_name_releases_no_redriven_task",
    "redrives: a met dependency comes back": "test_a_dependency_that_has_succeeded_stays_behind",
    "redrives: a delay is lost": "test_a_redriven_task_that_was_waiting_keeps_its_times",
    "redrives: a deadline is lost": "test_a_redriven_task_that_was_waiting_keeps_its_times",
    "dead letters: a FIFO task fails at once": "test_a_fifo_task_fails_after_all_its_dependencies",
    "dead letters: a task expires though its dependency is back": _CAME_FIRST,
    "dead letters: a task expires before its head": "test_a_fifo_task_lasts_as_long_as_its_head",
    "redrives: an exclusive key is lost": _HOLDER,
    "notices: all of a task have one id": "test_each_end_has_a_notice_of_its_own",
}
"""Few seeds show these."""


def _test_of(name: str) -> str:
    return f"test_task_rules.py::{_SCRIPTS[name]}" if name in _SCRIPTS else ""


TASK_MUTATIONS = tuple(
    Mutation(f"tasks, {group}{name}", path, before, after, "tasks", test=_test_of(name))
    for group, faults in (("", _FAULTS), ("workflows, ", _WORKFLOW_FAULTS))
    for name, path, before, after in faults
)
