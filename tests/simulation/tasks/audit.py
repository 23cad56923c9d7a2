"""Goes through the committed operations of one queue: checks each result, and enters its effect into the ledger.

Invariant: an operation that is in the log twice counts once. So does a message that an outbox delivers twice. If the
queue takes either twice, a receive shows a message that the ledger does not have.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import zip_longest
from math import inf

import msgspec

from shadowq.protocol import commands
from shadowq.protocol.commands import Batch, Content, Entry, Items, Received, Refusal, Refused, Result, Sent, Statuses
from shadowq.protocol.ids import message_id
from shadowq.protocol.tasks import (
    EXCLUSIVE_KEY_PREFIX,
    NO_OPTIONS,
    PRIORITY_NORMAL,
    Course,
    Status,
    TaskOptions,
    WorkReport,
)
from shadowq.protocol.versions import WHOLE_MOVES
from tests.simulation.history import History, MessageId
from tests.simulation.tasks import promises, resumption
from tests.simulation.tasks.evidence import Evidence, Move
from tests.simulation.tasks.ledger import RATE_SLACK_MS, Dependency, Ledger, Message
from tests.simulation.tasks.queues import BACKOFF_MS_MAX, SCHEDULE_EVERY_MS

OperationId = tuple[int, int]
UNIX_APART_MS_MAX = 1_000


def attributes_of(content: Content) -> dict[str, str]:
    return {name: value for name, _, value in msgspec.msgpack.decode(content.attributes)} if content.attributes else {}


class Audit:
    """``evidence``: None in runs without redrives and exclusive keys."""

    def __init__(self, ledger: Ledger, history: History, evidence: Evidence | None) -> None:
        self.ledger = ledger
        self._history = history
        self._evidence = evidence
        self._accepted: set[tuple[str, int]] = set()
        self._purges = False
        """Whether the entry has a purge."""
        self.schedules: dict[str, int] = {}
        """The Unix time through which each schedule has run."""
        self._seen: set[OperationId] = set()
        self._by_key: dict[int, Message] = {}
        self._unique: dict[tuple[str, str], list[Message]] = {}
        """By group and key: those that have taken it, the oldest first."""
        self._had_plain = False
        self._record_version = 0
        self._latest_unix_ms = 0
        """Unix time. If the entry sets the clock, the later of the two."""

    def enter(self, entry: Entry, results: Sequence[Result | None]) -> None:
        self._pass_time(entry)
        self._purges = any(isinstance(operation.command, commands.Purge) for operation in entry.operations)
        for operation, result in zip(entry.operations, results, strict=True):
            name = entry.sessions[operation.session].id, operation.counter
            if name not in self._seen and not isinstance(result, Refused):
                self._seen.add(name)
                self._note_backlogs()
                self._operation(name, operation.command, result)
                self.ledger.note_pause()

    def dead_lettered(self, identity: str) -> None:
        """The dead-letter queue has got this message, so one of the entries so far has ended it."""
        ledger = self.ledger
        if (message := ledger.messages.get(identity)) is None:
            ledger.report("unexpected", f"{identity} is a dead letter, and should not exist")
        elif "dead-lettered" in (ends := ledger.possible_ends(message)):
            ledger.reached["a task is a dead letter after its retention period"] += ledger.may_be_over(message)
            ledger.end(message, ends & {"dead-lettered", "purged"})
        else:
            ledger.report("dead letters", f"{message} is one, but should be {sorted(ends) or 'in its queue'}")

    def _operation(self, name: OperationId, command: commands.Command, result: Result | None) -> None:  # noqa: PLR0912
        refusals = result.outcomes if isinstance(result, Items) else []
        unix_ms = self.ledger.now_ms + self.ledger.unix_offset_ms
        match command, result:
            case commands.Send(), _:
                self._send(name, command.messages, result)
                self._evict(self._history.evictions.get(name, []))
            case commands.Recur(), _:
                self._recur(name, command)
            case commands.Accept(), _:
                self._accept(name, command)
            case commands.Receive(), Batch() as batch:
                self._receive(command, batch)
            case commands.Delete(), _:
                self._delete(command, refusals)
            case commands.ChangeVisibility(), _:
                self._change(command, refusals)
            case commands.Report(), _:
                self._report(command, refusals)
            case commands.Cancel(), _:
                self._cancel(command, refusals)
            case commands.Describe(), Statuses(found):
                self._describe(name, command, found)
            case commands.Redrive(), commands.Redriven(count):
                self._move(count, command.began_unix_ms or unix_ms)
            case commands.Repair(), _:
                self._move(refusals.count(None), unix_ms)
            case commands.Upgrade(version), _:
                self.ledger.is_old &= version < WHOLE_MOVES
            case commands.Purge(), _:
                self._purge()
            case commands.Configure(), _:
                self._configure(command)

    def _describe(self, name: OperationId, command: commands.Describe, found: list[Status | None]) -> None:
        """A result that is kept apart is read when the answer leaves the node. By then its task may be forgotten."""
        ledger, told = self.ledger, self._history.statuses.get(name, found)
        for reference, status, answer in zip(command.references, found, told, strict=True):
            message = ledger.look_up(*reference)
            is_read_later = message and len(message.result) > ledger.bounds["inline_result"] and not command.brief
            if not (is_read_later and status is None and self._purges):
                promises.check_status(ledger, message, status, brief=command.brief)
            if (answer and answer.result_apart) or (answer != status and not (is_read_later and answer is None)):
                ledger.report("results", f"a client was told {answer}, not {status}")

    # --- time and settings -----------------------------------------------------------------------------------------

    def _pass_time(self, entry: Entry) -> None:
        ledger = self.ledger
        for message in ledger.in_flight():
            ledger.busy_ms += entry.now_ms - ledger.now_ms
            if message.group and not ledger.possible_ends(message):
                ledger.group_busy_ms[message.group] += min(entry.now_ms, message.in_flight_until_ms) - ledger.now_ms
        if entry.unix_offset_ms != ledger.unix_offset_ms:  # a deadline may go by the clocks before or after
            for message in ledger.live:
                if message.options.expires_unix_ms:
                    times_ms = (*message.deadline_ms, message.options.expires_unix_ms - entry.unix_offset_ms)
                    message.deadline_ms = min(times_ms), max(times_ms)
        self._note_backlogs()
        for message in ledger.live if ledger.awaited else ():
            ledger.note_returns(message)
        before_ms = ledger.now_ms
        self._latest_unix_ms = entry.now_ms + max(entry.unix_offset_ms, ledger.unix_offset_ms)
        ledger.seq, ledger.now_ms, ledger.unix_offset_ms = entry.seq, entry.now_ms, entry.unix_offset_ms
        ledger.unix_offsets_ms.add(entry.unix_offset_ms)
        ledger.note_pause()
        for message in ledger.live:
            ledger.prolong(message, before_ms)
            if self._evidence and not ledger.possible_ends(message):
                message.alive_ms = entry.now_ms
        ledger.recent = [one for one in ledger.recent if one[0] > entry.now_ms - 1_000 - RATE_SLACK_MS]

    def _note_backlogs(self) -> None:
        """A tenant whose backlog may be gone may be quiet again."""
        ledger = self.ledger
        idle = {group for group, busy_ms in ledger.group_busy_ms.items() if busy_ms}
        for one in ledger.live:
            if one.group in idle and not ledger.possible_ends(one):
                fresh = not (one.receives or one.dependencies or one.may_lack_key) and one.due_ms == one.sent_ms
                if fresh or one.in_flight_until_ms > ledger.now_ms:
                    idle.remove(one.group)
        ledger.group_busy_ms |= dict.fromkeys(idle, 0)

    def _configure(self, command: commands.Configure) -> None:
        """A new backoff or status retention may or may not apply to the messages that are there."""
        ledger, settings = self.ledger, command.settings
        self._record_version = max(self._record_version, command.queue.version)
        if settings.version < self._record_version:  # a later change has overtaken it
            return
        old, new = ledger.settings.rules, settings.rules
        if (old.queue_limits, old.group_limits) != (new.queue_limits, new.group_limits):
            ledger.limits_changed_seq, ledger.limits_changed_ms = ledger.seq, ledger.now_ms
            ledger.indexed_seq = ledger.seq + len(ledger.live)
        for message in ledger.courses:
            if (old.backoff_ms, old.backoff_max_ms) != (new.backoff_ms, new.backoff_max_ms):
                message.backoff_ms = 0, BACKOFF_MS_MAX
            stays_known = message.ends == {"dead-lettered"} and old.status_ms and new.status_ms
            if old.status_ms != new.status_ms and not stays_known:
                message.known_from_seq = inf
                message.may_be_task = not message.dead_letter
        ledger.settings = settings
        unix_ms = ledger.now_ms + ledger.unix_offset_ms
        self.schedules = {one: self.schedules.get(one, unix_ms) for one in settings.schedules}

    # --- messages come ---------------------------------------------------------------------------------------------

    def _make(self, identity: str, content: Content, options: TaskOptions, delay_ms: int) -> Message:
        ledger, now_ms = self.ledger, self.ledger.now_ms
        begins_ms = now_ms + options.delay_ms
        if options.delay_until_unix_ms:
            begins_ms = max(now_ms, options.delay_until_unix_ms - ledger.unix_offset_ms)
        advantage_ms = (options.priority - PRIORITY_NORMAL) * ledger.settings.rules.advantage_ms
        message = Message(
            identity, content, options, now_ms, begins_ms + delay_ms, (begins_ms, begins_ms), advantage_ms
        )
        message.alive_ms, message.is_old = now_ms, ledger.is_old
        if options.expires_unix_ms:
            deadline_ms = options.expires_unix_ms - ledger.unix_offset_ms
            message.deadline_ms = deadline_ms, deadline_ms
        return message

    def _add(self, message: Message) -> None:
        ledger = self.ledger
        message.former = ledger.messages.get(message.id)
        ledger.messages[message.id], ledger.live[message] = message, None
        ledger.courses.append(message)
        if message.former:  # an alias stands for an id, so it follows a redriven task
            ledger.names |= {name: message for name, one in ledger.names.items() if one is message.former}
        has_id = message.options is not NO_OPTIONS or ledger.settings.rules.status_ms > 0
        message.is_task = message.may_be_task = has_id and not message.dead_letter
        for reference in message.references:
            for reader, dependency in ledger.awaited.get((message.group, reference), ()):
                assert dependency.followers is not None
                dependency.followers += [] if message in dependency.followers else [message]
                ledger.add_reader(message, reader, is_certain=False)
        if message.options is NO_OPTIONS and not ledger.settings.rules.status_ms:
            self._had_plain = True
        elif ledger.settings.fifo and self._had_plain:  # it first works through its backlog, in every entry some
            message.known_from_seq = ledger.seq + (1 if ledger.prompt else len(ledger.live))
        else:
            message.known_from_seq = ledger.seq
        if message.options.name:
            ledger.names[message.group, message.options.name] = message
        key = message.options.unique_key
        if key and (ledger.is_old or not (ledger.is_timed(key) and all(self._possible_holders(message)))):
            self._unique.setdefault((message.group, key), []).append(message)

    def _send(self, name: OperationId, contents: list[Content], result: Result | None) -> None:
        ledger, added = self.ledger, []
        for index, content in enumerate(contents):
            message = self._make(message_id(*name, index), content, content.task or NO_OPTIONS, content.delay_ms or 0)
            outcome = result.messages[index] if isinstance(result, Sent) else (0, (*name, index))
            assert not isinstance(outcome, Refusal), outcome
            answer = message_id(*outcome[1])
            if (
                result is None
                and message.options.unique_key
                and self._evidence
                and answer not in self._evidence.appeared
            ):
                answer = next((one.id for one in self._possible_holders(message) if one), "nothing")
                ledger.reached["a schedule's run is left out"] += 1
            if self._goes_by_key(message, answer) and answer not in self._possible_ids(message):
                ledger.report("unique", f"{message} got the id of {ledger.messages.get(answer, 'a new message')}")
            if answer == message.id:
                ledger.published.append(message)
                if ledger.settings.keeps_originals:
                    self._add(message)
                    added.append(message)
            elif message.options.name:
                self._name_duplicate(message, ledger.messages.get(answer))
        for message in added:
            message.dependencies = [self._dependency(message, one, added) for one in message.options.after]

    def _name_duplicate(self, duplicate: Message, original: Message | None) -> None:
        self.ledger.names.pop((duplicate.group, duplicate.options.name), None)
        if original is not None and original.group == duplicate.group:
            self.ledger.names[duplicate.group, duplicate.options.name] = original

    def _goes_by_key(self, message: Message, answer: str) -> bool:
        """A FIFO queue looks at the deduplication id first. It knows no key of a task behind plain messages."""
        ledger = self.ledger
        if not ledger.settings.fifo:
            return True
        holder = self._unique.get((message.group, message.options.unique_key), [None])[-1]
        if not message.options.unique_key or (holder and ledger.seq < holder.known_from_seq < inf):
            return False
        same = (one for one in ledger.published if one.content.deduplication_id == message.content.deduplication_id)
        return all(one.id != answer for one in same)

    def _possible_ids(self, message: Message) -> set[str]:
        return {(holder or message).id for holder in self._possible_holders(message)}

    def _possible_holders(self, message: Message) -> list[Message | None]:
        """None: its key may be free. A key is held until all the tasks that have taken it or wait for it have ended."""
        ledger, unique_ms, key = self.ledger, self.ledger.settings.rules.unique_ms, message.options.unique_key
        holders: list[Message | None] = []
        for holder in reversed(self._unique.get((message.group, key), [])):
            is_exclusive = key.startswith(EXCLUSIVE_KEY_PREFIX)
            if unique_ms and not is_exclusive:
                is_newest = holder is self._unique[message.group, key][-1]
                return [holder] if is_newest and holder.sent_ms + unique_ms > ledger.now_ms else [*holders, None]
            if not ledger.possible_ends(holder):
                is_late = 0 < unique_ms <= ledger.now_ms - holder.sent_ms or ledger.settings.fifo
                ledger.reached["only an exclusive key keeps a task out"] += is_exclusive and is_late
                return [*holders, holder, *(one for one in holder.key_holders if not one.ends)]
            holders += [] if holder.ends else [holder]
            if not (is_exclusive or holder.key_holders):
                break
        return [*holders, None]

    def _dependency(self, message: Message, reference: str, batch: Container[Message] = ()) -> Dependency:
        ledger = self.ledger
        other = ledger.look_up(reference, message.group)
        if other and other.options.after and reference not in other.references and other in batch:
            other = None  # an alias might close a cycle
        if other is None or other.group != message.group:
            return Dependency(None, may_fail=True, references={reference})
        is_known = ledger.must_know(other) and message.known_from_seq <= ledger.seq
        ledger.add_reader(other, message, is_certain=is_known)
        references = {other.id} if is_known else {other.id, reference}
        return Dependency(other, may_fail=not is_known, references=references, is_direct=is_known)

    def _recur(self, name: OperationId, command: commands.Recur) -> None:
        ledger, after_ms = self.ledger, command.after_unix_ms
        if self.schedules.get(command.schedule) != after_ms:
            return
        self.schedules[command.schedule] = command.through_unix_ms
        first_ms = after_ms - after_ms % SCHEDULE_EVERY_MS + SCHEDULE_EVERY_MS
        times_ms = list(range(first_ms, command.through_unix_ms + 1, SCHEDULE_EVERY_MS))
        runs_ms = [int(attributes_of(one)["shadowq.scheduled-timestamp"]) for one in command.messages]
        if runs_ms != times_ms:
            ledger.report("schedules", f"the runs {runs_ms} were made for the times {times_ms}")
        if command.through_unix_ms > self._latest_unix_ms + UNIX_APART_MS_MAX:
            ledger.report("schedules", f"the runs {runs_ms} came early")
        self._send(name, command.messages, None)

    def _accept(self, name: OperationId, command: commands.Accept) -> None:
        ledger = self.ledger
        redriven: dict[Message, list[Message | None]] = {}
        for place, one in enumerate(command.messages):
            identity, content = message_id(*one.message_id), one.content
            # only a redrive lets a message come twice
            if (command.source, one.number) in self._accepted or (identity in ledger.messages and not self._evidence):
                continue
            self._accepted.add((command.source, one.number))
            if one.copy:
                if identity in ledger.messages:
                    ledger.report("notices", f"{content.body[:80]} has the id of {ledger.messages[identity]}")
                message = self._make(identity, content, content.task or NO_OPTIONS, content.delay_ms or 0)
            elif one.redriven:
                message = self._redriven(identity if one.resumes else message_id(*name, place), one)
                redriven[message] = self._possible_holders(message)
            else:
                message = self._make(identity, content, NO_OPTIONS, 0)
                message.dead_letter = True
            self._add(message)
        for place, (message, holders) in enumerate(redriven.items()):
            resumption.link(ledger, message, list(redriven)[place + 1 :], holders)

    def _redriven(self, identity: str, arrival: commands.OutboxMessage) -> Message:
        """``check_arrival`` judges the dependencies, times and key that it brings."""
        ledger, former = self.ledger, self.ledger.messages[message_id(*arrival.message_id)]
        assert self._evidence is not None
        if (move := self._evidence.moves.get(arrival.number)) is None:
            ledger.report("unexpected", f"{former} has come back without a redrive")
        else:
            resumption.check_arrival(ledger, former, arrival, move)
        ledger.reached["a task is redriven again" if former.former else "a task is redriven"] += 1
        options, brought = former.options, arrival.content.task
        if brought is not None:
            options = TaskOptions(options.priority, name=options.name, reply_to=options.reply_to)
            kept = ("after", "unmet_unix_ms", "delay_until_unix_ms", "expires_unix_ms", "unique_key")
            options = msgspec.structs.replace(options, **{name: getattr(brought, name) for name in kept})
            if ledger.is_old and brought.unmet_unix_ms and not ledger.settings.rules.status_ms:  # It only holds it.
                options = TaskOptions(options.priority, name=options.name, reply_to=options.reply_to)
        return self._make(identity, arrival.content, options, 0)

    def _move(self, count: int, began_unix_ms: int) -> None:
        """So many dead letters leave for their queue."""
        ledger, evidence = self.ledger, self._evidence
        assert evidence is not None
        numbers = sorted(evidence.redriven.keys() - evidence.moves.keys())[:count]
        if len(numbers) < count:
            ledger.report("lost", f"of {count} redriven messages, {len(numbers)} have arrived")
        for number in numbers:
            evidence.moves[number] = Move(began_unix_ms, ledger.is_old)
            ledger.is_redriven, message = True, ledger.messages[message_id(*evidence.redriven[number])]
            if message.ends or message.in_flight_until_ms > ledger.now_ms:
                ledger.report("redrives", f"{message} was moved while it was in flight, or after its end")
            else:
                ledger.end(message, frozenset({"moved"}))

    # --- consumers -------------------------------------------------------------------------------------------------

    def _receive(self, command: commands.Receive, batch: Batch) -> None:
        ledger = self.ledger
        # a receive for no messages only asks each shard whether it knows the attempt
        if command.max_messages and not batch.messages and (owed := ledger.owed()):
            ledger.report("empty", f"a receive got nothing, though {owed[0]} was there")
        got = [(message, one) for one in batch.messages if (message := self._identify(one)) is not None]
        # a repeated receive gets the messages again that it has in flight
        new = [m for m, one in got if one.delivery != m.receives or m.in_flight_until_ms <= ledger.now_ms]
        if new and ledger.is_paused:
            ledger.report("pause", f"{new[0]} was delivered while its queue was paused")
        if ledger.settings.fifo:
            promises.check_turns(ledger, sorted({message.group for message in new}))
        for place, (message, one) in enumerate(got):
            if one.progress != message.progress:
                ledger.report("progress", f"{message} came with {one.progress!r}, not {message.progress!r}")
            promises.check_attempts(ledger, message, one)
            if message in new:
                self._deliver(message, one.delivery, [before for before, _ in got[:place]])
            message.in_flight_until_ms, message.retry_ms = batch.until_ms, 0

    def _identify(self, received: Received) -> Message | None:
        ledger = self.ledger
        message = ledger.messages.get(message_id(*received.message_id))
        if message is None or message.content.body != received.content.body:
            check = "schedules" if "shadowq.schedule" in attributes_of(received.content) else "unexpected"
            ledger.report(check, f"{received.content.body} came, and should not exist")
        elif message.key not in {0, received.key}:
            ledger.report("duplicates", f"{message} has arrived twice")
        elif message.ends:
            ledger.report("resurrected", f"{message} came after its end: {sorted(message.ends)}")
        else:
            message.key, self._by_key[received.key] = received.key, message
            return message
        return None

    def _deliver(self, message: Message, number: int, batch: list[Message]) -> None:
        ledger, rules = self.ledger, self.ledger.settings.rules
        for check in (promises.check_time, promises.check_dependencies, promises.check_in_flight, promises.check_rate):
            check(ledger, message)
        if ledger.settings.fifo:
            promises.check_fifo_order(ledger, message, batch)
        elif not message.dead_letter:  # it asks nothing of this queue, not even fairness
            promises.check_standard_order(ledger, message)
        if 0 < ledger.settings.max_receive_count < number - message.unstarted:
            ledger.report("dead letters", f"{message} was received {number} times")
        message.receives, message.dependencies = number, []
        message.may_lack_key = False
        message.passed_by.clear()
        ledger.recent.append((ledger.now_ms, message.group))
        if message.group:
            ledger.group_busy_ms.setdefault(message.group, 0)
        if ledger.is_exhausted(message):
            message.backoff_ms = 0, BACKOFF_MS_MAX
        elif rules.backoff_max_ms:
            full_ms = min(rules.backoff_ms * 2 ** (number - message.unstarted - 1), rules.backoff_max_ms)
            message.backoff_ms = full_ms // 2, full_ms
        else:
            message.backoff_ms = rules.backoff_ms, rules.backoff_ms

    def _change(self, command: commands.ChangeVisibility, refusals: list[Refusal | None]) -> None:
        ledger, now_ms = self.ledger, self.ledger.now_ms
        for (key, number, timeout_ms), progress, refusal in zip_longest(command.changes, command.progress, refusals):
            message = self._by_key.get(key)
            self._keep_cancelled(message, number, timeout_ms)
            if message is None or refusal:
                continue
            latest, flying = number == message.receives, message.in_flight_until_ms > now_ms
            if timeout_ms and not flying:
                promises.check_in_flight(ledger, message)
            if (latest and flying) or now_ms + timeout_ms > max(message.in_flight_until_ms, now_ms):
                message.in_flight_until_ms, message.retry_ms = now_ms + timeout_ms, 0
                if message.given_back.get(message.receives) is False:  # it was taken up again after all
                    message.backoff_ms = 0, BACKOFF_MS_MAX
            if progress and latest:
                message.progress = progress

    def _report(self, command: commands.Report, refusals: list[Refusal | None]) -> None:
        ledger = self.ledger
        for (key, number, report), refusal in zip(command.reports, refusals, strict=True):
            if (message := self._by_key.get(key)) is None:
                continue
            would_drop = report.course is Course.FAIL and not ledger.settings.dead_letter_queue
            must_stay = would_drop and not report.may_drop
            if must_stay and refusal is Refusal.NO_DEAD_LETTER_QUEUE:
                ledger.renew_failed(message)
                continue
            if must_stay and refusal is None:
                ledger.report("leases", f"{message} was dropped, which its worker had not allowed")
            promises.check_lease(ledger, message, number, report.course, refusal)
            self._keep_cancelled(message, number, report.ms if report.course is Course.KEEP else 0)
            if refusal:
                continue
            has_failed = report.course is not Course.KEEP and not report.unstarted
            if has_failed and number not in message.given_back:
                message.errors[number - message.unstarted] = report.error
            if report.course is Course.FAIL:
                ledger.end(message, frozenset({"dead-lettered" if ledger.settings.dead_letter_queue else "dropped"}))
                continue
            flying, keeps = message.in_flight_until_ms > ledger.now_ms, report.course is Course.KEEP
            self._change(commands.ChangeVisibility([(key, number, report.ms if keeps else 0)], (report.text,)), [])
            if not keeps:
                self._retry(message, number, report, flying=flying)

    def _retry(self, message: Message, number: int, report: WorkReport, *, flying: bool) -> None:
        ledger = self.ledger
        is_first = number not in message.given_back
        if is_first:
            message.given_back[number] = not report.unstarted
            message.is_task = message.may_be_task = True
        if is_first and report.unstarted:
            message.unstarted += 1
            message.backoff_ms, message.retry_ms = (0, 0), report.ms if flying else 0
        elif flying and not ledger.is_exhausted(message):
            message.retry_ms = report.ms
        is_limited = ledger.settings.max_receive_count > 0 and not report.unstarted
        if is_limited or report.snoozed or report.ms > ledger.bounds["long_retry_ms"]:
            ledger.renew(message)

    # --- messages end ----------------------------------------------------------------------------------------------

    def _delete(self, command: commands.Delete, refusals: list[Refusal | None]) -> None:
        for (key, number), result, refusal in zip_longest(command.handles, command.results, refusals):
            message = self._by_key.get(key)
            self._keep_cancelled(message, number, 0)
            if message is not None and not refusal and not message.ends:
                message.result = result or ""
                self.ledger.end(message, self.ledger.possible_ends(message) | {"done"})

    def _cancel(self, command: commands.Cancel, refusals: list[Refusal | None]) -> None:
        ledger = self.ledger
        answers = {"unknown": Refusal.UNKNOWN_MESSAGE, "waiting": None, "delayed": None, "cancelled": None}
        if command.running:
            answers["in-flight"] = None
        for reference, refusal in zip_longest(command.references, refusals):
            message = ledger.look_up(*reference)
            states = promises.possible_states(ledger, message)
            if refusal not in {answers.get(state, Refusal.NOT_WAITING) for state in states}:
                ledger.report("cancel", f"the answer is {refusal!r}, but {message} is one of {sorted(states)}")
            if message is not None and not refusal:
                rules, runs = ledger.settings.rules, not message.ends and message.in_flight_until_ms > ledger.now_ms
                is_limited = ledger.settings.fifo or rules.queue_limits.in_flight or rules.group_limits.in_flight
                if runs and is_limited:
                    ledger.stopping.append(message)
                ledger.end(message, frozenset({"cancelled"}))

    def _keep_cancelled(self, message: Message | None, number: int, lease_ms: int) -> None:
        ledger = self.ledger
        if message in ledger.stopping and number == message.receives and message.in_flight_until_ms > ledger.now_ms:
            message.in_flight_until_ms = ledger.now_ms + lease_ms

    def _evict(self, victims: list[MessageId]) -> None:
        """Whether the shard was full is checked in shards/sizes.py."""
        ledger = self.ledger
        for message in (ledger.messages[message_id(*identity)] for identity in victims):
            if message.ends or message.in_flight_until_ms > ledger.now_ms:
                ledger.report("size", f"{message} was evicted while it was in flight, or after its end")
            ledger.end(message, frozenset({"dead-lettered"}))

    def _purge(self) -> None:
        ledger = self.ledger
        for message, ends in [(one, ledger.possible_ends(one)) for one in ledger.live]:
            ledger.end(message, ends | {"purged"})
        for message in ledger.courses:
            message.known_from_seq = inf
        ledger.stopping.clear()
        ledger.readers.clear()
        ledger.awaited.clear()
        ledger.names.clear()
        self._unique.clear()
