"""``shadowq bridge``: carries messages between the cluster's queues and Kafka's topics, or queues of SQS.

It also relays a database's outbox, for applications without workers.
"""

import argparse
from functools import partial
from graphlib import CycleError, TopologicalSorter
from importlib.util import find_spec
from pathlib import Path
from threading import Event
from typing import Any, Final

from shadowq.admin import routes
from shadowq.client.admin import AdminClient
from shadowq.outbox.relay import relaying
from shadowq.protocol.addresses import Address, parse_address
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.moves import Move, Property
from shadowq.telemetry.logs import log_to_stderr
from shadowq.text.terminal import MISUSED, fail
from shadowq_tools.bridge.regions import check_regions
from shadowq_tools.cli.arguments import add_local_command, positive_number, print_result
from shadowq_tools.cli.cluster_selection import add_manager_options, admin_client, choose_cluster
from shadowq_tools.cli.confirmation import add_without
from shadowq_tools.cli.queues.outbox import chosen_database
from shadowq_tools.cli.queues.sqs_options import add_visibility_option, need_extra, queue_url

DEPTH_MAX_DEFAULT: Final = 100_000
LOG_LINES_PER_SECOND: Final = 10

Pair = tuple[str, str]


def add_commands(commands: Any) -> None:
    command = add_local_command(commands, "bridge", run_bridge)
    add = command.add_argument
    text = "a route from these SQS queues into QUEUE; may be repeated"
    add("--from-sqs", type=_from_sqs, action="append", default=[], metavar="URL,...=QUEUE", help=text)
    text = "a route from QUEUE into the first healthy of these SQS queues; may be repeated"
    add("--to-sqs", type=_to_sqs, action="append", default=[], metavar="QUEUE=URL,...", help=text)
    add_visibility_option(command)
    add_without(command, Move.BRIDGE)
    either = command.add_mutually_exclusive_group().add_argument
    either("--brokers", metavar="HOST:PORT,...", help="Kafka bootstrap servers")
    text = "dead-letter the messages that a failed bridge left in QUEUE to the queue OTHER, and exit"
    either("--divert", type=_pair, metavar="QUEUE:OTHER", help=text)
    for option, ends in (("in", "TOPIC:QUEUE"), ("out", "QUEUE:TOPIC")):
        text = "with --brokers: a route from the first into the second; may be repeated"
        add(f"--{option}", dest=f"{option}bound", type=_pair, action="append", default=[], metavar=ends, help=text)
    add("--kafka-settings", type=Path, metavar="FILE", help="lines of name=value for librdkafka, such as TLS and SASL")
    text = f"backpressure: pause a route while its target queue has this many messages (default: {DEPTH_MAX_DEFAULT})"
    add("--depth-max", type=positive_number, default=DEPTH_MAX_DEFAULT, metavar="N", help=text)
    text = "if a queue rejects a record: block its partition (wait, the default), or send a placeholder (note)"
    add("--refused", choices=("wait", "note"), default="wait", help=text)
    text = "change this number to consume the topics from the beginning again (default: 1)"
    add("--generation", type=positive_number, default=1, metavar="N", help=text)
    add("--metrics", type=_address, metavar="HOST:PORT", help="address of the Prometheus metrics endpoint")
    text = "The access key comes from SHADOWQ_ACCESS_KEY_ID and SHADOWQ_SECRET_ACCESS_KEY, or AWS's variables."
    add = command.add_argument_group("transactional outbox", text).add_argument
    add("--outbox", nargs="?", const="", metavar="URL", help="relay this database (without URL: $SHADOWQ_OUTBOX)")
    add("--grpc", metavar="ADDRESSES", help="with --outbox: managers, the nearest first (default: $SHADOWQ_GRPC)")
    add("--ca-file", metavar="FILE", help="with --outbox: CA of their certificates (default: $SHADOWQ_CA_FILE)")
    add_manager_options(command)
    command.set_defaults(declared=command._actions)


def _pair(text: str) -> Pair:
    names = text.split(":")
    if len(names) != 2 or not all(names):
        raise argparse.ArgumentTypeError(f"{text!r} is not two names with a colon between them")
    return names[0], names[1]


def _from_sqs(text: str) -> tuple[str, list[str]]:
    urls, _, queue = text.rpartition("=")
    return _sqs_route(queue, urls, f"{text!r} is not URL=QUEUE")


def _to_sqs(text: str) -> tuple[str, list[str]]:
    queue, _, urls = text.partition("=")
    return _sqs_route(queue, urls, f"{text!r} is not QUEUE=URL")


def _sqs_route(queue: str, urls: str, complaint: str) -> tuple[str, list[str]]:
    if not queue or not urls or "/" in queue:
        raise argparse.ArgumentTypeError(complaint)
    return queue, list(map(queue_url, urls.split(",")))


def _address(text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _check_routes(inbound: list[Pair], outbound: list[Pair]) -> None:
    if not inbound and not outbound:
        raise ConfigError("name a route: --in TOPIC:QUEUE or --out QUEUE:TOPIC")
    if len(dict(outbound)) < len(outbound):
        raise ConfigError("--out: a message leaves its queue once, so name each queue once")
    _check_no_cycle(inbound, outbound, "topic ")


def _check_no_cycle(inbound: list[Pair], outbound: list[Pair], kind: str) -> None:
    graph: TopologicalSorter[str] = TopologicalSorter()
    for topic, queue in inbound:
        graph.add(f"queue {queue}", kind + topic)
    for queue, topic in outbound:
        graph.add(kind + topic, f"queue {queue}")
    try:
        graph.prepare()
    except CycleError as error:
        raise ConfigError(f"the routes form a loop: {' to '.join(error.args[1])}") from error


def _divert(options: argparse.Namespace) -> int:
    if options.inbound or options.outbound or options.without:
        raise ConfigError("--divert runs no bridge: remove --in and --out" + " and --without" * bool(options.without))
    queue, target = options.divert
    ids = admin_client(options).call(routes.BRIDGE_DIVERT({"queue": queue}, target))
    text = f"{len(ids)} messages go to {target}. Kafka has all or none of a batch: see its records' sqs.message-id"
    print_result(options, {"message_ids": ids}, text if ids else f"no messages of {queue} wait for a bridge")
    return 0


def run_bridge(options: argparse.Namespace) -> int:
    if options.outbox is not None:
        return _run_outbox(options)
    if options.grpc is not None or options.ca_file is not None:
        raise ConfigError("--grpc and --ca-file have an effect only with --outbox")
    if options.from_sqs or options.to_sqs:
        return _run_sqs(options)
    if options.divert:
        return _divert(options)
    if options.brokers is None:
        fail("name a route with --from-sqs or --to-sqs, Kafka's brokers with --brokers, or a database with --outbox")
        return MISUSED
    return _run_kafka(options)


def _run_outbox(options: argparse.Namespace) -> int:
    values = vars(options)
    given = [one.option_strings[0] for one in options.declared if values.get(one.dest, one.default) != one.default]
    if idle := [name for name in given if name not in ("--outbox", "--grpc", "--ca-file", "--json")]:
        raise ConfigError(f"{idle[0]} has no effect with --outbox, which takes only --grpc, --ca-file and --json")
    from shadowq.worker import Client, in_outbox  # noqa: PLC0415 - slow to import
    from shadowq_tools.bridge import process  # noqa: PLC0415

    database, target = chosen_database(options), Client(options.grpc, ca_file=options.ca_file).target
    log_to_stderr("INFO", LOG_LINES_PER_SECOND, as_text=not options.json)
    with relaying([database], in_outbox.sender(target)):
        process.run_routes([f"outbox {database.name}"], [], None, Event())
    return 0


def _run_sqs(options: argparse.Namespace) -> int:
    of_kafka = options.brokers or options.divert or options.inbound or options.outbound or options.kafka_settings
    if of_kafka or options.refused != "wait" or options.generation != 1:
        raise ConfigError("a bridge serves either SQS or Kafka: give Kafka's options to a second one")
    inbound = [(url, queue) for queue, urls in options.from_sqs for url in urls]
    if len(dict(inbound)) < len(inbound) or len(dict(options.to_sqs)) < len(options.to_sqs):
        raise ConfigError("a message leaves its queue once, so name each source once")
    _check_no_cycle(inbound, [(queue, url) for queue, urls in options.to_sqs for url in urls], "")
    need_extra()
    from shadowq_tools.bridge import process  # noqa: PLC0415 - slow to import
    from shadowq_tools.bridge.sqs.preflight import checked_routes  # noqa: PLC0415 - needs the extra
    from shadowq_tools.bridge.sqs.route import Rules  # noqa: PLC0415

    log_to_stderr("INFO", LOG_LINES_PER_SECOND, as_text=not options.json)
    rules, stop = Rules(options.visibility_timeout, options.depth_max), Event()
    admin, rules = choose_cluster(options).admin(), rules._replace(without=frozenset(map(Property, options.without)))
    routes = checked_routes(options.from_sqs, options.to_sqs, admin, rules, stop)
    works = [work for route in routes for work in (*route.work(), route.measure)]
    process.run_routes(routes, works, options.metrics, stop)
    return _print_totals(options, routes)


def _run_kafka(options: argparse.Namespace) -> int:
    _check_routes(options.inbound, options.outbound)
    if find_spec("confluent_kafka") is None:
        return fail('the bridge needs the extra kafka: run pip install ".[kafka]" in a clone of ShadowQ')
    from shadowq_tools.bridge import from_kafka, kafka, process, to_kafka  # noqa: PLC0415 - needs the extra

    log_to_stderr("INFO", LOG_LINES_PER_SECOND, as_text=not options.json)
    settings = kafka.read_settings(options.kafka_settings) if options.kafka_settings else {}
    brokers, admin, stop = kafka.Kafka(options.brokers, settings), choose_cluster(options).admin(), Event()
    _check_regions_for_kafka(options, admin)
    rules = from_kafka.InboundRules(options.depth_max, options.refused == "note", options.generation)
    routes = [
        *(from_kafka.Inbound(topic, queue, brokers, admin, stop, rules=rules) for topic, queue in options.inbound),
        *(to_kafka.Outbound(topic, queue, brokers, admin, stop) for queue, topic in options.outbound),
    ]
    for route in routes:
        route.check()
    works = [work for route in routes for work in (route.run, route.measure)]
    process.run_routes(routes, [partial(brokers.watch, stop), *works], options.metrics, stop)
    return _print_totals(options, routes)


def _check_regions_for_kafka(options: argparse.Namespace, admin: AdminClient) -> None:
    """Nothing tells where Kafka stores a topic."""
    for queue, topic in options.outbound:
        allowed = admin.call(routes.BRIDGE_QUEUE({"queue": queue})).get("allowed_regions", "")
        check_regions(f"{queue} to topic {topic}", allowed, "", frozenset(map(Property, options.without)))


def _print_totals(options: argparse.Namespace, routes: list[Any]) -> int:
    rows = [{name: getattr(route, name) for name in ("direction", "topic", "queue", "messages")} for route in routes]
    print_result(options, rows, "\n".join(f"{route}: {route.messages} messages" for route in routes))
    return 0
