"""The steps of producers and consumers. Each does nothing if what it names is not there, so steps can be left out."""

import base64
import json
import math
from dataclasses import replace

import msgspec

from tests.simulation.moves.model import DEFAULT_PRIORITY, UNIT_S, Copy, Send, require
from tests.simulation.moves.service import SMALL_BOUNDS, RefusedError
from tests.simulation.moves.world import arn

STATUSES_PER_CALL = 10
OWN_WAYS = ("send", "row", "undo", "redrive")
"""After these, a task is in the queue to which it was sent, unless it has also moved in another way."""


def is_at_home(stay):
    """Whether it is the task that was sent, in the queue to which it was sent."""
    first = stay
    while first.previous is not None:
        first = first.previous
        if first.way not in (*OWN_WAYS, "dead letter"):
            return False
    return stay.way in OWN_WAYS and stay.source is None and first.queue is stay.queue


def send(world, number, queue, *, row=False, after=(), by_name=False, due="", deadline=0, **promises):
    """``row``: it comes from a database's outbox. ``due``: "delay", "until" or "DelaySeconds", which SQS has."""
    now_s, one = world.now(), Send(f"m{number}", **promises)
    parents = {stay.send: stay for stay in world.stays if stay.queue is queue and stay.row and stay.source is None}
    parents = [stay for sent, stay in parents.items() if sent.body in after and sent.group == one.group]
    parents = [stay for stay in parents if queue.keeps_statuses and not world.has_twin(stay)]
    one.parents = tuple(stay.send for stay in parents)
    one.due_s = now_s + (3 * UNIT_S // 2 if due else queue.delay_s)
    units = deadline + (2 if due else bool(queue.delay_s))
    one.deadline_s = now_s + (2 * units - 1) * UNIT_S // 2 if deadline else math.inf
    options = {
        "priority": one.priority != DEFAULT_PRIORITY and one.priority,
        "delay-seconds": (due == "delay" or (row and due == "DelaySeconds")) and 3 * UNIT_S // 2,
        "delay-until": due == "until" and round(one.due_s),
        "expires-at": deadline and round(one.deadline_s),
        "unique-key": one.key,
        "name": one.name,
        "after": ",".join(_reference(world, stay, one, by_name) for stay in parents),
        "reply-to": one.replies and "replies",
        "first-progress": one.progress,
        "estimate-seconds": one.estimate_s,
    }
    attributes = {f"shadowq.{name}": str(value) for name, value in options.items() if value} | {"label": one.body}
    rivals = world.rivals(one, queue)
    try:
        if row:
            _relay(world, queue.name, one, attributes)
        else:
            _send(world, queue, one, attributes, {"DelaySeconds": 3 * UNIT_S // 2} if due == "DelaySeconds" else {})
    except RefusedError as error:
        require(any(stay.end for stay in parents), "a refusal is justified", "send", str(error))
        world.reached["send: refused"] += 1
        world.look("send")
        return
    if holders := [stay for stay in rivals if stay.owes("unique key")]:
        world.reached["send: deduplicated"] += 1
        for holder in holders:
            holder.aliases.add(one.name)
    stay = world.arrive(Copy(one), queue, "row" if row else "send", is_optional=bool(rivals))
    if stay in world.look("send") and holders:
        require(False, "unique key", holders[0].way, f"{stay} is stored beside {holders[0].send.body}")


def _reference(world, parent, child, by_name):
    """A name stands for the newest task that has it."""
    name, same_queue = parent.send.name, [one for one in world.stays if one.queue is parent.queue]
    named = [one for one in same_queue if name in (one.send.name, *one.aliases)]
    is_newest = all(one.copy is parent.copy or (one.way in OWN_WAYS[:2] and one.rank < parent.rank) for one in named)
    is_clear = is_newest and not any(name in one.aliases for one in named) and parent.way in OWN_WAYS[:2]
    is_only = all(one.copy is parent.copy for one in named) and is_at_home(parent)
    return name if by_name and name and name != child.name and (is_clear or is_only) else parent.row["id"]


def _send(world, queue, one, attributes, parameters):
    typed = {name: {"DataType": "String", "StringValue": text} for name, text in attributes.items()}
    parameters |= {"MessageGroupId": one.group} if one.group else {}
    parameters |= {"MessageDeduplicationId": one.body} if queue.fifo else {}
    world.sqs("SendMessage", queue, MessageBody=one.body, MessageAttributes=typed, **parameters)


def _relay(world, destination, one, attributes):
    """Speak the relay's protocol. Each batch is sent twice, as after a lost answer."""

    def call(after, stamp, new_stamp, rows):
        batch = {"type": 1, "destination": destination, "source": source, "rows": rows}
        data = msgspec.msgpack.encode(batch | {"after": after, "after_stamp": stamp, "stamp": new_stamp})
        answer = world.service.sqs("Relay", Data=base64.b64encode(data).decode())
        return msgspec.msgpack.decode(base64.b64decode(answer["Data"]))

    number = int(one.body[1:])
    source, position = world.streams.pop(destination, (number, 1))
    if position == 1:
        call(0, 0, 1, [])
    row_id = f"{number:08x}-0000-8000-8000-0000000000ff"
    rows = [(position + 1, (row_id, destination, one.body, json.dumps(attributes), one.group))]
    outcomes = [call(position, position, position + 1, rows) for _ in range(2)]
    if outcomes[0]["refused"]:
        raise RefusedError(outcomes[0]["refused"][row_id])
    require(all(one["stored"] == [row_id] for one in outcomes), "a row is stored once", "row", str(outcomes))
    world.streams[destination] = source, position + 1


def publish(world, number, *, group="", row=False):
    if not world.setup.topic:
        return
    one = Send(f"m{number}", group)
    if row:
        _relay(world, f"topic:{world.topic}", one, {"label": one.body})
    else:
        label = {"Name": "label", "Value.DataType": "String", "Value.StringValue": one.body}
        parameters = {f"MessageAttributes.entry.1.{name}": text for name, text in label.items()}
        parameters |= {"MessageGroupId": group} if group else {}
        parameters |= {"MessageDeduplicationId": one.body} if world.setup.fifo else {}
        world.service.sns("Publish", TopicArn=arn(world.topic, "sns"), Message=one.body, **parameters)
    world.published.append((world.now(), one))
    for queue in world.working:
        world.arrive(Copy(replace(one, due_s=world.now() + queue.delay_s)), queue, "publish")
    world.look("publish")


def receive(world, number, queue, *, most=1, then="hold"):
    """Return the messages that were delivered. ``then`` is what ``finish`` does with each."""
    live = world.live(queue)
    if len({one.send.body for one in live}) < len(live):
        most = 1  # Nothing else tells which handle belongs to which copy.
    window = SMALL_BOUNDS["window_messages"] if queue.fifo and world.setup.small_limits else None
    ready = [one for one in live[:window] if world.is_ready(one)]  # As in SQS, a FIFO receive sees only the oldest.
    asked = {"MaxNumberOfMessages": most, "VisibilityTimeout": UNIT_S // 2, "MessageAttributeNames": ["All"]}
    messages = world.sqs("ReceiveMessage", queue, **asked)
    counts = {row["number"]: row["receives"] for row in world.listing(queue.name)}
    batch = []
    for message in messages.get("Messages", []):
        same = [one for one in live if one.send.body == message["Body"]]
        same = [one for one in same if counts.get(one.row["number"], 0) > one.row["receives"]]
        require(len(same) == 1, "nothing appears", "receive", f"{message['Body']} is delivered from {queue.name}")
        require(not world.is_held(stay := same[0]), "one consumer", stay.way, f"{stay} is delivered twice")
        progress = message["MessageAttributes"].get("shadowq.progress", {}).get("StringValue", "")
        require(stay.source or progress == stay.send.progress, "progress", stay.way, f"{stay} starts at {progress!r}")
        stay.handle, stay.receives = message["ReceiptHandle"], stay.receives + 1
        stay.held_until_s = world.now() + UNIT_S // 2
        batch.append(stay)
    world.look("receive")
    for place, stay in enumerate(batch):
        world.check_delivery(stay, batch[:place])
    for waiting in (one for one in ready if one not in batch):
        require(len(batch) == most, "what is ready runs", waiting.way, f"{waiting} is not delivered")
        for stay in batch if waiting.source is None and not waiting.send.group else ():  # Fairness comes first.
            is_in_turn = stay.source or stay.send.priority >= waiting.send.priority
            way = waiting.way if waiting.send.priority > DEFAULT_PRIORITY else stay.way
            require(is_in_turn, "priority", way, f"{stay} is delivered before {waiting.send.body}")
    for stay in batch:
        _finish(world, number, stay, then)
    return batch


def finish(world, number, queue, *, body, then):
    """A consumer has held the message since an earlier step."""
    for stay in world.live(queue):
        if stay.send.body == body:
            _finish(world, number, stay, then)


def _finish(world, number, stay, then):
    queue = stay.queue
    if then == "hold" or not world.is_held(stay):
        return
    if then in ("succeed", "swallow"):
        stay.result = f"result {number} of {stay.send.body} as {stay.row['number']}." * (then == "succeed")
        world.sqs("DeleteMessage", queue, ReceiptHandle=stay.handle + (stay.result and f"#{stay.result}"))
        world.end(stay, "done")
    elif then == "fail" and queue.dead is not None:
        world.sqs("DeleteMessage", queue, ReceiptHandle=f'fail:{stay.handle}#{{"error": "bad {stay.send.body}."}}')
        world.end(stay, "failed")
        world.dead_letter(stay)
    else:
        world.sqs("ChangeMessageVisibility", queue, ReceiptHandle=stay.handle, VisibilityTimeout=0)
        stay.held_until_s = 0
    world.look(then)
    if stay.result and stay.send.replies:
        events = sum(stay.result in row["body"] for row in world.listing("replies"))
        is_right = events == 1 or (not events and (not is_at_home(stay) or world.has_twin(stay)))
        require(is_right, "new outcome", stay.way, f"{stay} has sent {events} completion events")
        world.reached[f"completion event after: {stay.way}"] += events


def cancel(world, number, queue, *, body):
    stay = world.find(queue, body)
    if stay is None or not queue.keeps_statuses or world.has_twin(stay):
        return
    try:
        world.sqs("DeleteMessage", queue, ReceiptHandle=f"cancel:{stay.row['id']}")
    except RefusedError as error:
        is_right = world.is_held(stay) or world.is_late(stay)
        require(is_right, "a refusal is justified", f"cancel after {stay.way}", f"{stay}: {error}")
    else:
        world.end(stay, "cancelled")
    world.look("cancel")


def statuses(world, number, queue):
    """A status shows the task's latest run, and nothing that was erased."""
    latest = {one.row["id"]: one for one in world.stays if one.queue is queue and one.row and not world.has_twin(one)}
    chosen = list(latest.values())[-STATUSES_PER_CALL:] if queue.keeps_statuses else []
    names = [f"Status.{one.row['id']}" for one in chosen]
    found = world.sqs("GetQueueAttributes", queue, AttributeNames=names)["Attributes"] if names else {}
    for stay, name in zip(chosen, names, strict=True):
        status, text = json.loads(found[name]), f"{stay} has the status {found[name]}"
        if stay.ended_s < queue.erased_s:
            is_empty = "failures" not in status and ("result" not in status or _is_input(world, stay))
            require(is_empty, "erased is unreadable", "status", text)
            world.reached["status: erased"] += 1
        elif not stay.end:
            states = ["in-flight"] if world.is_held(stay) else ["waiting", "delayed"]
            require(status["state"] in states and "result" not in status, "new outcome", stay.way, text)
        elif stay.end in ("done", "cancelled") and stay.ended_s > max(queue.purged_s, queue.forgotten_s):
            is_new = (status["state"], status.get("result", "")) == (stay.end, stay.result)
            require(is_new, "new outcome", stay.way, text)
            world.reached[f"status after: {stay.way}"] += 1
    world.look("status")


def _is_input(world, parent):
    """An erasure spares the results that unfinished tasks depend on, and removes them soon after those have ended.

    A dead letter is unfinished, since it can be redriven.
    """
    children = (one for one in world.stays if one.queue is parent.queue and parent.send in one.send.parents)
    return any(one.ended_s > world.now() - UNIT_S // 2 or (one.end == "failed" and one.queue.dead) for one in children)


def wait(world, number, *, units=1):
    world.service.wait(units * UNIT_S)
    for queue in world.queues.values():
        queue.forgotten_s = max(queue.forgotten_s, world.now() - queue.history_s)
        queue.has_gaps |= queue.forgotten_s > world.time_of(0) - UNIT_S // 4
    world.look("wait")


def restart(world, number, *, checkpoint=True):
    world.restart(checkpoint=checkpoint)
    world.look("restart")
