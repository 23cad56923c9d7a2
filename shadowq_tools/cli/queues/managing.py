"""``shadowq queues``, and the actions that ``shadowq topics`` shares with it. The managers check all values."""

import argparse
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from math import ceil
from typing import Any

from shadowq.admin import routes
from shadowq.admin.queues import DeleteQuery, NewQueue, QueueDetails, QueuesQuery, QueueSummary, Settings
from shadowq.client.admin import CALLS_AT_ONCE_MAX, AdminClient, ClusterError
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from shadowq.text.tables import counted, first_names, table
from shadowq_tools.cli.arguments import Run, add_group, positive_number, print_result
from shadowq_tools.cli.cluster_selection import add_cluster_command, admin_client
from shadowq_tools.cli.confirmation import add_yes, confirm
from shadowq_tools.cli.queues.messages import run_purge


def add_commands(commands: Any) -> None:
    actions = add_group(commands, "queues")
    create, _ = add_shared_actions(actions, "queue", run_create, run_change)
    add_dead_letter_queue(create, "it is created if it does not exist")
    text = f"receives before a message becomes a dead letter (default: {NewQueue().receives_max})"
    create.add_argument("--receives-max", type=positive_number, metavar="N", help=text)
    purge = add_action(actions, "queue", "purge", run_purge, "delete the messages that are in a queue now")
    purge.add_argument("--resume", metavar="PLACE", help="resume an interrupted purge")
    add_yes(purge)


def add_shared_actions(
    actions: Any, kind: str, run_create: Run, run_change: Run
) -> tuple[argparse.ArgumentParser, argparse.ArgumentParser]:
    """``kind``: queue or topic. Returns the parsers of create and change."""
    listing = add_cluster_command(actions, "list", run_list, f"list {kind}s")
    listing.add_argument("--search", default="", metavar="TEXT", help="only those with this text in their names")
    listing.set_defaults(kind=kind)
    create = add_action(actions, kind, "create", run_create, f"create a {kind}; FIFO if its name ends with .fifo")
    show = add_action(actions, kind, "show", run_show, f"show a {kind}'s attributes, tags and subscribers")
    if kind == "queue":
        show.add_argument("--bodies", action="store_true", help="also print schedules, which have message bodies")
    change = add_action(actions, kind, "change", run_change, f"set a {kind}'s attributes or tags")
    for command in create, change:
        add_attributes(command)
        command.add_argument("--tag", type=_pair, action="append", default=[], metavar="KEY=VALUE", help="repeatable")
    change.add_argument("--untag", action="append", default=[], metavar="KEY", help="remove a tag; repeatable")
    add_yes(add_action(actions, kind, "delete", run_delete, f"delete a {kind}"))
    return create, change


def add_action(actions: Any, kind: str, name: str, run: Run, text: str) -> argparse.ArgumentParser:
    """``run`` finds the name in ``queue``. A topic's has its prefix."""
    command = add_cluster_command(actions, name, run, text)
    command.add_argument("queue", metavar=kind.upper(), type=_topic_name if kind == "topic" else _queue_name)
    return command


def add_attributes(command: argparse.ArgumentParser) -> None:
    text = "an attribute, by its name in the API; NAME= removes it"
    command.add_argument("attributes", type=_pair, nargs="*", default=[], metavar="NAME=VALUE", help=text)


def add_dead_letter_queue(command: argparse.ArgumentParser, text: str) -> None:
    command.add_argument("--dead-letter-queue", type=_queue_name, metavar="NAME", help=text)


def _topic_name(text: str) -> str:
    return TOPIC_PREFIX + text.removeprefix(TOPIC_PREFIX)


def _queue_name(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("the name is empty")
    if is_topic(text):
        raise argparse.ArgumentTypeError(f"{text!r} is a topic: use shadowq topics")
    return text


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=VALUE")
    return name, value


def once_each[V](pairs: list[tuple[str, V]]) -> dict[str, V]:
    """Raises ClusterError if a name has two values."""
    values: dict[str, V] = {}
    for name, value in pairs:
        if values.setdefault(name, value) != value:
            raise ClusterError(f"{name} is given twice: give it one value")
    return values


def _all_rows(client: AdminClient, options: argparse.Namespace) -> Iterator[QueueSummary]:
    """Pages that were read together count only while their totals agree. A new queue could shift a row out of both."""
    query: QueuesQuery = {"topics": options.kind == "topic", "search": options.search}
    pages = [client.call(routes.QUEUES(query | {"page": 0}))]
    with ThreadPoolExecutor(CALLS_AT_ONCE_MAX) as pool:
        while pages[-1]["queues"] and len(pages) < (end := ceil(pages[-1]["matches"] / len(pages[0]["queues"]))):
            numbers = range(len(pages), end)[:CALLS_AT_ONCE_MAX]
            some = pool.map(client.call, [routes.QUEUES(query | {"page": number}) for number in numbers])
            pages += next(groupby(some, lambda page: page["matches"]))[1]
    return (row for page in pages for row in page["queues"])


def run_list(options: argparse.Namespace) -> None:
    rows = list({row["name"]: row for row in _all_rows(admin_client(options), options)}.values())
    cells: list[list[object]]
    if options.kind == "topic":
        header = ["TOPIC", "SUBSCRIPTIONS"]
        cells = [[row["name"].removeprefix(TOPIC_PREFIX), row["subscriptions"]] for row in rows]
    else:
        header = ["QUEUE", "DEAD-LETTER QUEUE", "MESSAGES"]
        cells = [[row["name"], row["dead_letter_queue"] or "-", _count(row["depth"])] for row in rows]
    nothing = f"no {options.kind} matches" if options.search else f"there are no {options.kind}s"
    text = table(header, cells, numbers_from=len(header) - 1) if rows else nothing
    print_result(options, {f"{options.kind}s": rows}, text)


def _count(messages: int | None) -> str:
    return "?" if messages is None else f"{messages:,}"


def run_create(options: argparse.Namespace) -> None:
    if options.receives_max and not options.dead_letter_queue:
        raise ClusterError("--receives-max needs --dead-letter-queue")
    new = NewQueue(once_each(options.attributes), options.dead_letter_queue or "", tags=once_each(options.tag))
    new.receives_max = options.receives_max or new.receives_max
    created = admin_client(options).call(routes.CREATE_QUEUE({"name": options.queue}, new))
    dead = created.get("created_dead_letter_queue")
    print_result(options, created, f"{options.queue} is ready" + (f", with the new queue {dead}" if dead else ""))


def details(client: AdminClient, name: str, *, bodies: bool = False) -> QueueDetails:
    """Raises ClusterError."""
    return client.call(routes.QUEUE_SETTINGS({"queue": name, "bodies": str(int(bodies))}))


def run_show(options: argparse.Namespace) -> None:
    found = details(admin_client(options), options.queue, bodies=getattr(options, "bodies", False))
    hidden = (f"Schedule.{one['name']}" for one in found["schedules"] if "body" not in one)
    values = {"ARN": found["arn"], **found["attributes"], **dict.fromkeys(hidden, "(add --bodies)")}
    parts = [table(["NAME", "VALUE"], list(values.items()))]
    if found["tags"]:
        parts.append(table(["TAG", "VALUE"], sorted(found["tags"].items())))
    for one in found["subscriptions"]:
        values = {**one["attributes"], "ReplayStatus": one["replay_status"] or ""}
        parts.append(table(["SUBSCRIPTION", one["queue"]], [pair for pair in values.items() if pair[1]]))
    print_result(options, found, "\n\n".join(parts))


def run_change(options: argparse.Namespace) -> None:
    tags = once_each([*options.tag, *((key, None) for key in options.untag)])
    settings = Settings(once_each(options.attributes), tags)
    admin_client(options).call(routes.CHANGE_QUEUE({"queue": options.queue, "job": secrets.token_hex(16)}, settings))
    print_result(options, {"changed": options.queue}, f"{options.queue} is changed")


def _subscribed(topic: QueueDetails) -> list[str]:
    return [one["queue"] for one in topic["subscriptions"]]


def run_delete(options: argparse.Namespace) -> None:
    """With ``--yes`` nobody confirms a count. So it also works for a queue that is busy or unavailable."""
    client, name = admin_client(options), options.queue
    found = details(client, name)
    query: DeleteQuery = {"queue": name, "id": found["id"]}
    if is_topic(name):
        plan = f"This deletes {name} and its subscriptions: {first_names(_subscribed(found)) or 'none'}. Queues stay."
    elif options.yes:
        plan = f"This deletes queue {name} with all its messages."
    else:
        try:
            contents = client.call(routes.QUEUE_CONTENTS({"queue": name}))
        except ClusterError as error:
            raise ClusterError(f"{error}. To delete it without a count of its messages, add --yes") from error
        query["bound"] = contents["bound"]
        plan = f"This deletes queue {name} with its {counted(contents['messages'], 'message')}."
    if count := found["dead_letter_source_count"]:
        example = found["dead_letter_sources"][0]
        plan += f" It is the dead-letter queue of {counted(count, 'other queue')}, such as {example}."
    if not is_topic(name):
        plan += " If it subscribes to a topic, its copies become dead letters until you unsubscribe it."
    confirm(options, plan)
    if is_topic(name) and not options.yes and (new := {*_subscribed(details(client, name))} - {*_subscribed(found)}):
        raise ClusterError(f"{name} has new subscriptions, and is not deleted: {first_names(sorted(new))}")
    client.call(routes.DELETE_QUEUE(query))
    print_result(options, {"deleted": name}, f"{name} is deleted")
