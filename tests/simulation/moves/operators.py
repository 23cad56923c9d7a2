"""The steps of operators. Each works out from the model what must move, what may, and what would justify a refusal."""

import json
import re
from dataclasses import dataclass, replace

from tests.simulation.moves.model import Copy, require
from tests.simulation.moves.service import RefusedError
from tests.simulation.moves.world import arn

CONSENT = re.compile(r"--without ([a-z-]+)|--(partial)")
LEFT_OUT = {"expired": "deadline", "blocked": "dependencies"}
"""A report counts what would not run under these names, and these consents make it run."""
SLOW_RATE, HANG_UP_S = 5, 0.3
ACT_STEPS_MAX = MOVE_TASK_LOOKS_MAX = 50
CANCELLED = ("cancelled", "deleted by an operator")


@dataclass(frozen=True)
class Manner:
    """An operator begins with a ``dry_run``, gives any ``consent``, or has to repeat a command after a ``hang_up``."""

    dry_run: bool = False
    consent: bool = False
    hang_up: bool = False


@dataclass
class Done:
    """``count`` is None if the command was interrupted."""

    count: int | None
    waived: set[str]


def _operate(world, way, command, risks, manner):
    """Return what was done, or None after a refusal. ``command`` takes more parameters, and returns its report."""
    waived = set()

    def attempt(**more):
        try:
            return command(without=",".join(sorted(waived)).replace(" ", "-") or None, **more), ""
        except RefusedError as error:
            named = CONSENT.search(str(error))
            require(named, "a refusal names the consent", way, str(error))
            promise = (named[1] or named[2]).replace("-", " ")
            require(promise in risks - waived, "a refusal is justified", way, str(error))
            world.reached[f"{way}: refused for {promise}"] += 1
            return None, promise

    foreseen = None
    while manner.dry_run or manner.consent:
        foreseen = report, promise = attempt(dry_run=1)
        world.look(f"dry run of {way}")
        asked = {promise} if report is None else {LEFT_OUT[name] for name in LEFT_OUT if report.get(name)}
        if not (manner.consent and asked - waived - {"partial"}):
            break
        waived |= asked
    if manner.hang_up:
        attempt(rate=SLOW_RATE, hang_up_s=HANG_UP_S)
    report, promise = attempt()
    if foreseen is not None and (foreseen[1] or promise or not manner.hang_up):
        said, did = (why or one["count"] for one, why in (foreseen, (report, promise)))
        require(said == did, "a dry run is true", way, f"the dry run says {said}, and the command {did}")
    if report is None:
        world.look(f"refused {way}")
        return None
    for promise in waived:
        world.reached[f"{way}: without {promise}"] += 1
    return Done(None if manner.hang_up else report["count"], waived)


def _check_count(world, way, done, expected):
    """Look at the queues. A task that was dropped as it arrived leaves nothing to count."""
    arrived = world.look(way)
    unseen = [one for one in expected if one not in arrived and one.queue.dead is None and _may_fail(world, one)]
    is_true = done.count is None or len(arrived) <= done.count <= len(arrived) + len(unseen)
    require(is_true, "a count is true", way, f"it reports {done.count}, and {len(arrived)} have arrived")
    if unseen and done.count != len(arrived):
        world.lose_track(unseen)
    return arrived


def _may_fail(world, stay):
    return world.is_late(stay) or any(not world.has_succeeded(one) for one in stay.send.parents)


def _filter(body, only_group):
    return {"attributes": json.dumps({"label": [body]}) if body else None, "group": only_group or None}


def _matches(send, body, only_group):
    return body in ("", send.body) and only_group in ("", send.group)


def _risks(world, chosen, source, target):
    """The promises that may be impossible to keep if these messages go to the target."""
    sends = {one.send for one in chosen}
    keys = [(one.send.group, one.send.key) for one in (*chosen, *world.tasks(target)) if one.send.key]
    risks = {
        "regions": not source.confines(target),
        "deadline": any(one.deadline_s < world.now() for one in sends),
        "unique key": len(set(keys)) < len(keys),
        "dependencies": any(one.parents for one in sends) or any(sends & set(one.send.parents) for one in world.stays),
    }
    return {promise for promise, applies in risks.items() if applies}


def _range(world, since, until):
    since_s, until_s = world.time_of(since), world.time_of(max(since, until) + 1) if until else world.now()
    return since_s, until_s, {"since_ms": int(since_s * 1000) + 2, "until_ms": int(until_s * 1000) + 2}


def _streamed(world, path, **query):
    def command(**more):
        lines = world.service.admin("POST", path, **query, **more)
        if lines and lines[-1].get("refusals"):
            raise RefusedError(lines[-1]["refusals"][0])
        return lines and lines[-1] | {"count": lines[-1]["messages"]}

    return command


def undo(world, number, queue, *, since=0, until=0, again=False, partial=False, body="", only_group="", **manner):
    since_s, until_s, times = _range(world, since, until)
    stays = [one for one in world.stays if one.queue is queue]
    ended = [one for one in stays if one.end in ("done", "purged") and since_s < one.ended_s <= until_s]
    ended = [one for one in ended if not one.is_undone and one.ended_s > queue.forgotten_s]
    chosen = [one for one in ended if _matches(one.send, body, only_group) and (again or one.way != "undo")]
    risks = _risks(world, chosen, queue, queue) | ({"partial"} if queue.has_gaps and not partial else set())
    if any(_later_runs(world, one) for one in chosen):
        risks.add("order")
    flags = {"again": int(again), "partial": int(partial)}
    command = _streamed(world, "undo", queue=queue.name, **times, **flags, **_filter(body, only_group))
    if (done := _operate(world, "undo", command, risks, Manner(**manner))) is None:
        return
    expected, is_known = [], lambda one: one.arrived_s > queue.forgotten_s and not one.is_undone
    certain = {one.send for one in stays if one.end in ("", "done") and is_known(one)} - {one.send for one in chosen}
    for stay in sorted(chosen, key=lambda one: one.rank):
        has_twin = world.has_twin(stay)
        is_late = world.is_late(stay) and "deadline" not in done.waived
        is_blocked = stay.source is None and not certain.issuperset(stay.send.parents)
        is_optional = has_twin or is_late or is_blocked or stay.arrived_s < queue.erased_s or stay.is_doubtful
        if not is_optional:
            certain.add(stay.send)
        expected.append(world.arrive(stay.copy, queue, "undo", stay, source=stay.source, is_optional=is_optional))
        needless = {"deadline"} if stay.send.deadline_s > world.now() else set()
        expected[-1].waives = done.waived - needless | _waived_for_twins(world, stay)
    for stay in _check_count(world, "undo", done, expected):
        for child in (one for one in stays if stay.send in one.linked and not stay.end and not stay.source):
            later_twins = [one for one in stays if one.send is stay.send and one.rank > child.rank]
            has_run = _has_run(world, child) and not (
                queue.fifo and any(one.copy is not stay.copy for one in later_twins)
            )
            if world.is_held(child):
                child.copy.waived |= done.waived & {"dependencies"}
            is_ahead = has_run and stay.owes("dependencies") and child.owes("dependencies")
            require(not is_ahead, "dependencies", "undo", f"{stay} is back, although {child.send.body} has run")
        overtaken = [one for one in _later_runs(world, stay) if _has_run(world, one)]
        for later in overtaken if not stay.end and stay.owes("order") else ():
            require(
                "order" in later.copy.waived, "order", "undo", f"{stay} is back, although {later.send.body} has run"
            )


def _waived_for_twins(world, stay):
    """Nothing tells which copy of a send is back, so it may have any one's place and consents."""
    same = (one.copy for one in world.stays if one.queue is stay.queue and one.send.body == stay.send.body)
    return {"order"}.union(*(one.waived for one in same)) if world.has_twin(stay) else set()


def _has_run(world, stay):
    """A run does not count if it is undone, or if another copy of the send waits to repeat it."""
    is_final = stay.end == "done" and not stay.is_undone and world.find(stay.queue, stay.send.body) is None
    return is_final or world.is_held(stay)


def _later_runs(world, stay):
    """The deliveries of later messages of its FIFO group that still count."""
    group = [one for one in world.stays if one.queue is stay.queue and one.send.group == stay.send.group]
    return [one for one in group if stay.queue.fifo and one.rank > stay.rank and one.receives and not one.is_undone]


def replay(world, number, queue, into, *, since=0, until=0, waiting=False, partial=False, of_topic=False, **more):
    since_s, until_s, times = _range(world, since, until)
    body, only_group = more.pop("body", ""), more.pop("only_group", "")
    flags = {"waiting": int(waiting), "partial": int(partial), "id": f"{number:016x}"}
    query = {"into": into.name, **times, **flags, **_filter(body, only_group)}
    if of_topic and world.setup.topic:
        sends = [one for time_s, one in world.published if since_s < time_s <= until_s]
        _replay_topic(world, into, [one for one in sends if _matches(one, body, only_group)], query, Manner(**more))
        return
    if into is queue:
        return
    by_copy = {}
    for stay in world.stays:
        if stay.queue is queue and _matches(stay.send, body, only_group):
            by_copy.setdefault(stay.copy, []).append(stay)
    chosen = {}
    for stays in by_copy.values():
        arrivals = [one for one in stays if one.way != "undo" and (one.way != "redrive" or one is stays[0])]
        in_range, last = [one for one in arrivals if since_s < one.arrived_s <= until_s], stays[-1]
        if not in_range and (redrives := [one for one in stays if one.way == "redrive" and one not in arrivals]):
            in_range = [one for one in redrives if since_s < one.arrived_s <= until_s]
            arrivals += in_range
        if len(arrivals) > 1:  # It has left and come back, which may count as another send.
            is_wanted = any(one.end not in CANCELLED for one in stays) and last.end not in CANCELLED
        else:
            is_wanted = last.end not in CANCELLED and (last.end or waiting)
        if in_range and is_wanted and last.ended_s > queue.forgotten_s:
            chosen[in_range[0]] = last, len(arrivals) > 1
    risks = _risks(world, chosen, queue, into) | ({"partial"} if queue.has_gaps and not partial else set())
    command = _streamed(world, "replay", source=queue.name, **query)
    if (done := _operate(world, "replay", command, risks, Manner(**more))) is None:
        return
    done_here = (one for one in world.stays if one.queue is queue and one.end == "done")
    expected, certain = [], {one.send for one in done_here if one.source is None}
    certain -= {one.send for one in world.stays if one.is_undone or one.arrived_s < queue.forgotten_s}
    before_range = (one for one in world.stays if one.queue is queue and one.arrived_s <= since_s)
    certain -= {one.send for one in before_range if one.ended_s < queue.purged_s}  # A purge clears the statuses.
    for first, (last, has_returned) in sorted(chosen.items(), key=lambda one: one[0].rank):
        send = first.send
        is_optional = (
            has_returned
            or last.end == "moved"
            or first.arrived_s < queue.forgotten_s
            or world.has_twin(first)
            or (send.deadline_s < world.now() and "deadline" not in done.waived)
            or (not certain.issuperset(send.parents) and "dependencies" not in done.waived)
        )
        if not is_optional:
            certain.add(send)
        expected.append(world.arrive(Copy(send, set(last.copy.waived)), into, "replay", last, is_optional=is_optional))
        expected[-1].waives = done.waived | _waived_for_twins(world, first) | ({"order"} if has_returned else set())
    _check_count(world, "replay", done, expected)


def _replay_topic(world, into, sends, query, manner):
    command = _streamed(world, "replay", source=f"topic:{world.topic}", **query)
    if done := _operate(world, "topic's replay", command, set(), manner):
        expected = [world.arrive(Copy(replace(one)), into, "topic's replay") for one in sends]
        _check_count(world, "topic's replay", done, expected)


def _stepped(world, number, act, queue, **query):
    """After a hang-up, the operator repeats the step, and goes on."""
    place = {}

    def command(dry_run=None, **more):
        report, at = dict.fromkeys(("done", *LEFT_OUT), 0), {} if dry_run else place
        for _ in range(ACT_STEPS_MAX):
            asked = {"queue": queue.name, "act": act, "job": f"job{number}", "bodies": 1, "dry_run": dry_run}
            if (lines := world.service.admin("POST", "messages", **asked, **query, **at, **more)) is None:
                return None
            report = {name: count + lines[0].get(name, 0) for name, count in report.items()}
            if lines[0]["cursor"] is None:
                return report | {"count": report["done"]}
            at["cursor"] = lines[0]["cursor"]
        return require(False, "a command ends", act, f"it still waits: {lines[0]}")

    return command


def _in_turn(world, queue, body, only_group):
    """Return the matches in the order in which they leave, which is all that tells two equal bodies apart."""
    matches = [one for one in world.live(queue) if _matches(one.send, body, only_group)]
    return matches if queue.fifo else sorted(matches, key=lambda one: one.row["number"])


def _takeable(world, queue, body, only_group):
    """Messages in flight stay, and in a FIFO queue the matches behind them."""
    chosen = _in_turn(world, queue, body, only_group)
    held = {one for one in chosen if world.is_held(one)}
    return [one for one in chosen if one not in held and not held.intersection(world.ahead_of(one))]


def _have_left(world, queue, stays):
    world.settle()
    numbers = {row["number"] for row in world.listing(queue.name)}
    return [one for one in stays if one.row["number"] not in numbers]


def move(world, number, queue, into, *, body="", only_group="", **manner):
    if into is not queue:
        _take(world, number, queue, into, wanted=(body, only_group), manner=Manner(**manner))


def redrive(world, number, queue, *, body="", only_group="", **manner):
    if queue not in world.working:
        _take(world, number, queue, None, wanted=(body, only_group), manner=Manner(**manner))


def _take(world, number, queue, into, *, wanted, manner):
    body, only_group = wanted
    act, chosen = "move" if into else "redrive", _takeable(world, queue, body, only_group)
    target = into or next(one for one in world.working if one.dead is queue)
    matches = [one for one in world.live(queue) if _matches(one.send, body, only_group)]
    risks = _risks(world, matches, queue, target) - (set() if into else {"regions"})
    staying = [one for one in world.live(queue) if one not in chosen or one.send.deadline_s < world.now()]
    if queue.fifo and {one.send.group for one in matches} & {one.send.group for one in staying}:
        risks.add("order")
    command = _stepped(world, number, act, queue, to=into and into.name, **_filter(body, only_group))
    if done := _operate(world, act, command, risks, manner):
        _note_moves(world, act, queue, target, chosen, done=done)


def _note_moves(world, act, queue, target, chosen, *, done):
    """A task that could not run in the target may stay where it is."""
    moved, expected = _have_left(world, queue, chosen), []
    for stay in chosen:
        if stay not in moved:
            is_late = stay.send.deadline_s < world.now() and "deadline" not in done.waived
            require(is_late or stay.send.parents, "a command does its work", act, f"{stay} has stayed")
            continue
        for earlier in (one for one in world.ahead_of(stay) if one.send.deadline_s > world.now()):
            is_excused = "order" in done.waived | earlier.copy.waived | stay.copy.waived
            require(is_excused, "order", act, f"{stay} has overtaken {earlier.send.body}")
        world.end(stay, "moved")
        is_overdue = stay.source and stay.send.deadline_s < world.now() and "deadline" not in stay.copy.waived
        if act == "move task" and is_overdue and target.dead is None:  # The target would drop it, so it goes back.
            expected.append(world.arrive(stay.copy, queue, "dead letter", stay, source=stay.source))
            continue
        way = "redrive" if stay.source is target else "move"
        expected.append(world.arrive(stay.copy, target, way, stay))
        expected[-1].waives = done.waived
    gone = {one.send for one in moved if one.source is None} - {one.send for one in world.tasks(queue)}
    for child in world.tasks(queue):
        is_whole = not child.unmet & gone or "dependencies" in done.waived or not child.owes("dependencies")
        require(is_whole or world.is_late(child), "dependencies", act, f"{child} has lost a task that it waits for")
    _check_count(world, act, done, expected)


def move_task(world, number, queue, into=None):
    """SQS's own redrive. It has no option that consents, and waits for the FIFO messages that are in flight."""
    if queue in world.working or queue.paused or (queue.fifo and any(map(world.is_held, world.live(queue)))):
        return
    target, chosen = into or next(one for one in world.working if one.dead is queue), _takeable(world, queue, "", "")
    try:
        destination = {"DestinationArn": arn(into.name)} if into else {}
        world.service.sqs("StartMessageMoveTask", SourceArn=arn(queue.name), **destination)
    except RefusedError as error:
        may_drop = (
            queue.fifo and target.dead is None and any(o.dead is queue and o.keeps_statuses for o in world.working)
        )
        require(into and (may_drop or not queue.confines(into)), "a refusal is justified", "move task", str(error))
        world.look("refused move task")
        return
    for _ in range(MOVE_TASK_LOOKS_MAX):
        world.service.wait(0.3)
        (task,) = world.service.sqs("ListMessageMoveTasks", SourceArn=arn(queue.name))["Results"]
        if task["Status"] != "RUNNING":
            break
    require(task["Status"] == "COMPLETED", "a command ends", "move task", str(task))
    count = task["ApproximateNumberOfMessagesMoved"]
    if any(_may_fail(world, one) or one.send.deadline_s < world.now() for one in chosen):
        # It moves as many as the queue had, so one that fails at once may take the turn of one in flight.
        count -= min(max(0, count - len(chosen)), len(world.live(queue)) - len(chosen))
    _note_moves(world, "move task", queue, target, chosen, done=Done(count, set()))


def copy(world, number, queue, into, *, body="", only_group="", **manner):
    if into is queue:
        return
    chosen = _in_turn(world, queue, body, only_group)
    command = _stepped(world, number, "copy", queue, to=into.name, **_filter(body, only_group))
    if (done := _operate(world, "copy", command, _risks(world, chosen, queue, into), Manner(**manner))) is None:
        return
    expected = []
    for stay in chosen:
        is_optional = stay.send.deadline_s < world.now() and "deadline" not in done.waived
        expected.append(
            world.arrive(Copy(stay.send, set(stay.copy.waived)), into, "copy", stay, is_optional=is_optional)
        )
        expected[-1].waives = done.waived | (_waived_for_twins(world, stay) - {"order"} if is_optional else set())
    _check_count(world, "copy", done, expected)


def delete(world, number, queue, *, body="", only_group=""):
    """A task whose dependency is deleted may fail before its own turn comes."""
    chosen = _takeable(world, queue, body, only_group)
    count = _stepped(world, number, "delete", queue, **_filter(body, only_group))()["count"]
    require(count == len(chosen), "a count is true", "delete", f"it reports {count} of {len(chosen)}")
    for stay in chosen:
        world.end(stay, "deleted by an operator")
    world.look("delete")


def release(world, number, queue, *, body="", only_group=""):
    _stepped(world, number, "release", queue, **_filter(body, only_group))()
    for stay in world.live(queue):
        if _matches(stay.send, body, only_group) and stay.row["state"] != "waiting":
            stay.is_released, stay.held_until_s, stay.unmet = True, 0, set()
            stay.copy.waived |= {"due time", "dependencies", "unique key"}
    world.look("release")


def purge(world, number, queue):
    world.sqs("PurgeQueue", queue)
    for stay in world.live(queue):
        world.end(stay, "purged")
    queue.purged_s = world.now()
    world.look("purge")


def pause(world, number, queue, *, on):
    world.service.admin("POST", "pause" if on else "unpause", queue=queue.name)
    queue.paused = on
    world.look("pause")
