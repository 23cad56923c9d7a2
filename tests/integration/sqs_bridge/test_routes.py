"""Real bridges between a cluster, moto's server and a second ShadowQ."""

from __future__ import annotations

import secrets
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from threading import Event

import pytest

from shadowq.admin.routes import BRIDGE_DIVERT
from shadowq.client.admin import ClusterError
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.moves import Property
from shadowq.protocol.transfers import STORED, Attribute, Message
from shadowq_tools.bridge.sqs.cluster_queue import ClusterQueue
from shadowq_tools.bridge.sqs.preflight import checked_routes
from shadowq_tools.bridge.sqs.route import Rules
from shadowq_tools.cli import main
from tests.integration.sqs_bridge.servers import WAIT_S, Queue, Server, Sqs
from tests.waiting import wait_for

ATTRIBUTES = {
    "text": {"DataType": "String.mine", "StringValue": "größer <&>"},
    "number": {"DataType": "Number", "StringValue": "1.5"},
    "bytes": {"DataType": "Binary.gz", "BinaryValue": "AP8="},
}
TRACE = "Root=1-5759e988-bd862e3fe1be46a994272793"
NUMBERS = list(map(str, range(25)))
BOTH_WAYS = pytest.mark.parametrize("inward", [True, False], ids=["inward", "outward"])


def route(source: Queue, target: Queue, inward: bool) -> str:
    return f"--from-sqs {source.url}={target.name}" if inward else f"--to-sqs {source.name}={target.url}"


def counts(running, metric: str) -> None:
    wait_for(lambda: running.metric(metric) > 0, WAIT_S, metric)


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.slow
def test_messages_of_two_queues_come_in_and_go_out_unchanged(here: Sqs, moto: Server, bridge, fifo: bool) -> None:
    first, second, target, queue = (side.create(fifo=fifo) for side in (moto, moto, moto, here))
    trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": TRACE}}
    ids = {"MessageGroupId": "h", "MessageDeduplicationId": "d"} if fifo else {}
    first.call("SendMessage", MessageBody="ü\n😀", MessageAttributes=ATTRIBUTES, MessageSystemAttributes=trace, **ids)
    second.send(*NUMBERS)
    inward = bridge(f"--from-sqs {first.url},{second.url}={queue.name}")
    queue.holds(26)
    bridge(route(queue, target, inward=False))
    assert inward.stop() == [1, 25]
    taken = {message["Body"]: message for message in target.take(26)}
    special = taken.pop("ü\n😀")
    assert special["MessageAttributes"] == ATTRIBUTES
    assert special["Attributes"].get("MessageGroupId") == ids.get("MessageGroupId")
    assert (list(taken) if fifo else sorted(taken, key=int)) == NUMBERS
    for emptied in (first, second, queue, target):
        emptied.holds(0)


@pytest.mark.parametrize("attributes", [{}, {"Shards": "3"}, {"Acknowledge": "first"}, {"fifo": True}], ids=str)
def test_what_all_managers_get_at_once_is_stored_once(cluster, here: Sqs, attributes) -> None:
    queue = here.create(**attributes)
    messages = [Message(number, "", number, group_id="g" * queue.fifo, trace_header=TRACE) for number in NUMBERS]
    ends = [ClusterQueue(queue.name, admin) for admin in cluster.admin.each().values()]
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda end: end.send("source", messages), ends))
    assert [message["Attributes"]["AWSTraceHeader"] for message in queue.take(25)] == [TRACE] * 25
    assert ends[0].send("source", messages[3:]) == [STORED] * 22
    assert queue.depth() == 0
    assert ends[0].send("another source", messages[:1]) == [STORED]
    assert queue.depth() == 1


def test_nothing_overtakes_a_message_that_the_cluster_refuses(cluster, here: Sqs) -> None:
    queue = here.create(fifo=True)
    reply = [Attribute("shadowq.reply-to", "String", here.create().name)]
    contents = [("1", [], "g"), ("\0", [], "g"), ("3", [], "g"), ("4", [], "h"), ("5", reply, "i"), ("6", [], "")]
    messages = [Message(secrets.token_hex(), "", *content) for content in contents]
    outcomes = ClusterQueue(queue.name, cluster.admin).send("source", messages)
    assert [one.verdict for one in outcomes] == ["stored", "refused", "busy", "stored", "refused", "refused"]
    assert sorted(queue.bodies(2)) == ["1", "4"]


@pytest.mark.parametrize(
    ("options", "fault", "advice"),
    [
        ("--from-sqs {url}={queue}", "InvalidClientTokenId", "correct or renew the credentials"),
        ("--to-sqs {queue}={url}", "SignatureDoesNotMatch", "correct or renew the credentials"),
        ("--to-sqs {queue}={url}", "AccessDenied", "allow sqs:GetQueueAttributes"),
        ("--to-sqs {queue}={url}", "no credentials", "AWS_ACCESS_KEY_ID"),
        ("--to-sqs {queue}={url}", "down", "check the URL"),
        ("--to-sqs {queue}={url},{url}x", "", "x: create it, or correct its URL"),
        ("--from-sqs {url}=none", "", "there is no queue 'none': create it first"),
        ("--from-sqs {url}.fifo={queue}", "", "would lose its order: name a FIFO target"),
        ("--to-sqs {queue}.fifo={url}", "", "would lose its order: name a FIFO target"),
        ("--to-sqs {queue}={url}.fifo", "", "name a standard target"),
        ("--to-sqs {queue}={url} --from-sqs {url}/={queue}", "", "the routes form a loop"),
        ("--from-sqs {url}=a --from-sqs {url}=b", "", "name each source once"),
        ("--from-sqs {url}={queue} --in a:b", "", "either SQS or Kafka"),
    ],
)
def test_a_mistake_gets_one_line(*, cluster, here, moto, credentials, capsys, monkeypatch, options, fault, advice):
    monkeypatch.setattr("logging.root.handlers", [])
    monkeypatch.setattr("logging.root.level", 0)
    queue, other = here.create(), moto.create()
    queue.send("ours")
    other.send("theirs")
    moto.faults(("", fault))
    if fault == "no credentials":
        credentials.unlink()
    arguments = options.format(url=other.url, queue=queue.name).split()
    assert main(["bridge", "--data", str(cluster.data_dir), *arguments]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert advice in line
    assert [one.consume()[0]["Attributes"]["ApproximateReceiveCount"] for one in (queue, other)] == ["1", "1"]


def test_a_failed_entry_is_not_overtaken(here: Sqs, moto: Server, bridge) -> None:
    queue, target = here.create(fifo=True), moto.create(fifo=True)
    queue.send(*NUMBERS)
    moto.faults(("SendMessage", "entry", 2), ("SendMessage", "lose", 1))
    bridge(route(queue, target, inward=False))
    queue.holds(0)
    assert target.bodies(25) == NUMBERS


@pytest.mark.long
def test_the_largest_messages_pass_with_their_traces(here: Sqs, shadowq: Server, bridge) -> None:
    source, queue, target = (side.create(fifo=True) for side in (shadowq, here, shadowq))
    bodies = [chr(0x1F600 + number) * (2**18 // (1 + number % 3)) for number in range(24)]
    for body in bodies:
        source.send(body, MessageSystemAttributes={"AWSTraceHeader": {"DataType": "String", "StringValue": TRACE}})
    bridge(f"{route(source, queue, True)} {route(queue, target, False)} --visibility-timeout 30")
    taken = target.take(24)
    assert [bodies.index(message["Body"]) for message in taken] == list(range(24))
    assert {message["Attributes"]["AWSTraceHeader"] for message in taken} == {TRACE}


@pytest.mark.long
@pytest.mark.parametrize("fifo", [False, True])
def test_a_bridge_dies_before_its_delete(here: Sqs, moto: Server, bridge, fifo: bool) -> None:
    source, queue = moto.create(fifo=fifo), here.create(fifo=fifo)
    source.send(1, 2)
    moto.faults(("DeleteMessage", "down"))
    first = bridge(route(source, queue, inward=True))
    assert len(queue.take(2)) == source.depth() == 2
    first.shows("route_up", 0)
    first.kill()
    moto.faults()
    bridge(route(source, queue, inward=True))
    source.holds(0)
    assert queue.depth() == 0


@pytest.mark.long
def test_nothing_is_deleted_without_a_majority(cluster, here: Sqs, moto: Server, bridge) -> None:
    source, queue = moto.create(), here.create(Acknowledge="first")
    running = bridge(route(source, queue, inward=True))
    running.shows("route_up", 1)
    cluster.freeze("node-b", "node-c")
    try:
        source.send(1)
        running.shows("route_up", 0)
        running.shows("lag", 1)
    finally:
        cluster.resume("node-b", "node-c")
    source.holds(0)
    assert queue.depth() == 1


@pytest.mark.long
def test_a_bridge_leaves_a_frozen_manager(cluster, moto: Server, bridge) -> None:
    source, queue, target = (side.create(fifo=True) for side in (moto, Sqs(cluster.endpoints["b"]), moto))
    bridge(f"{route(source, queue, True)} {route(queue, target, False)}").shows("route_up", 2)
    cluster.freeze("manager-a")
    try:
        source.send(*NUMBERS)
        source.holds(0)
        queue.holds(0)
    finally:
        cluster.resume("manager-a")
    cluster.wait_ready()
    assert target.bodies(25) == NUMBERS


@pytest.mark.long
def test_targets_fail_over_and_back(here: Sqs, shadowq: Server, moto: Server, bridge) -> None:
    with closing(Server("moto")) as doomed:
        queue, first, second, third = (side.create() for side in (here, shadowq, doomed, moto))
        options = f"--to-sqs {queue.name}={first.url},{second.url},{third.url} --visibility-timeout 30"
        running = bridge(options)
        queue.send(1)
        assert first.bodies(1) == ["1"]
        queue.holds(0)
        shadowq.process.send_signal(signal.SIGSTOP)
        queue.send(2)
        assert second.bodies(1) == ["2"]
        queue.holds(0)
    shadowq.close()
    queue.send(3)
    assert third.bodies(1) == ["3"]
    assert running.stop() == [3]
    running = bridge(options)
    queue.send(4)
    assert third.bodies(1) == ["4"]
    shadowq.start()
    running.shows("target_up", 1, target=first.url)
    queue.send(5)
    assert first.bodies(1) == ["5"]


@pytest.mark.long
def test_throttling_causes_no_failover_and_no_dead_letters(here: Sqs, moto: Server, shadowq: Server, bridge) -> None:
    dead, first, second = here.create(), moto.create(), shadowq.create()
    queue = here.create(RedrivePolicy=dead.redrive_policy(1))
    queue.send(*NUMBERS)
    moto.faults(("", "", 2), ("", "RequestThrottled"))
    running = bridge(f"--to-sqs {queue.name}={first.url},{second.url}")
    counts(running, "throttled_total")
    time.sleep(30)  # five visibility timeouts
    moto.faults()
    queue.holds(0)
    assert (first.depth(), second.depth(), dead.depth()) == (25, 0, 0)


@pytest.mark.long
@BOTH_WAYS
def test_expired_credentials_are_read_again(here: Sqs, moto: Server, bridge, credentials, inward: bool) -> None:
    source, target = (side.create() for side in ((moto, here) if inward else (here, moto)))
    running = bridge(route(source, target, inward))
    running.shows("route_up", 1)
    moto.faults(("FIRSTKEY", "ExpiredToken"))
    running.shows("route_up", 0)
    source.send(1)
    credentials.write_text(credentials.read_text().replace("FIRSTKEY", "SECONDKEY"))
    assert target.bodies(1) == ["1"]
    assert "renew the credentials" in running.log.read_text()


@pytest.mark.long
def test_a_bridge_that_cannot_send_leaves_its_messages_to_another(here, moto, bridge, monkeypatch) -> None:
    queue, target = here.create(fifo=True), moto.create(fifo=True)
    queue.send(*NUMBERS)
    moto.faults(("SendMessage", "AccessDenied"))
    counts(bridge(route(queue, target, inward=False)), "failures_total")
    moto.faults(("FIRSTKEY", "down"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "SECONDKEY")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
    bridge(route(queue, target, inward=False))
    assert target.bodies(25) == NUMBERS


@pytest.mark.long
@BOTH_WAYS
def test_a_deep_target_holds_its_route_back(here: Sqs, moto: Server, bridge, inward: bool) -> None:
    source, target = (side.create() for side in ((moto, here) if inward else (here, moto)))
    source.send(*NUMBERS)
    target.send(1, 2, 3)
    running = bridge(f"{route(source, target, inward)} --depth-max 3")
    running.shows("held_back", 1)
    running.shows("lag", 25)
    time.sleep(2)
    assert source.attributes()["ApproximateNumberOfMessages"] == "25"
    assert len(target.take(28)) == 28
    running.shows("lag", 0)


@pytest.mark.long
@pytest.mark.parametrize("fifo", [False, True])
def test_a_full_queue_gets_its_messages_later(here: Sqs, moto: Server, bridge, fifo: bool) -> None:
    source, queue = moto.create(fifo=fifo), here.create(fifo=fifo, MaxMessagesPerShard="100")
    source.send(*range(150))
    counts(bridge(route(source, queue, inward=True)), "throttled_total")
    numbers = list(map(int, queue.bodies(150)))
    assert (numbers if fifo else sorted(numbers)) == list(range(150))


@pytest.mark.long
@BOTH_WAYS
def test_a_refused_message_becomes_no_dead_letter(here: Sqs, moto: Server, bridge, inward: bool) -> None:
    old, new = (moto, here) if inward else (here, moto)
    dead, target = old.create(), new.create(MaximumMessageSize="1024")
    source = old.create(RedrivePolicy=dead.redrive_policy(1))
    source.send(1, "x" * 2000, 3)
    running = bridge(route(source, target, inward))
    wait_for(lambda: running.metric("refused_total") >= 3, WAIT_S, "retries")
    assert sorted(target.bodies(2)) == ["1", "3"]
    assert (source.depth(), dead.depth()) == (1, 0)
    target.call("SetQueueAttributes", Attributes={"MaximumMessageSize": "4096"})
    assert target.bodies(1) == ["x" * 2000]


def test_a_backlog_evicts_nothing(cluster, here: Sqs) -> None:
    dead = here.create()
    queue = here.create(MaxMessagesPerShard="10", OnFull="dead-letter", RedrivePolicy=dead.redrive_policy(1))
    outcomes = ClusterQueue(queue.name, cluster.admin).send("source", [Message(one, "", one) for one in NUMBERS])
    assert sorted(one.verdict for one in outcomes) == ["busy"] * 15 + ["stored"] * 10
    with pytest.raises(ConfigError, match="set its OnFull to refuse"):
        checked_routes([], [(dead.name, [queue.url])], cluster.admin, Rules(30), Event())


def test_a_route_leaves_the_allowed_regions_only_by_consent(cluster, here: Sqs) -> None:
    regions = {"AllowedRegions": next(iter(cluster.endpoints)), "ShadowFactor": "0"}
    source, confined, free = here.create(**regions), here.create(**regions), here.create()
    routes = partial(checked_routes, admin=cluster.admin, rules=Rules(30), stop=Event())
    for inbound, outbound in ([], [(source.name, [free.url])]), ([(free.name, [source.url])], []):
        with pytest.raises(ConfigError, match="To bridge anyway, add --without regions"):
            routes(inbound, outbound)
        assert len(routes(inbound, outbound, rules=Rules(30, without=frozenset({Property.REGIONS})))) == 1
    assert len(routes([], [(source.name, [confined.url])])) == 1
    with pytest.raises(ClusterError, match="AllowedExports"):
        cluster.admin.call(BRIDGE_DIVERT({"queue": source.name}, free.name))


@pytest.mark.long
@BOTH_WAYS
def test_a_refused_message_holds_up_only_its_group(here: Sqs, shadowq: Server, bridge, inward: bool) -> None:
    old, new = (shadowq, here) if inward else (here, shadowq)
    source, target = old.create(fifo=True), new.create(fifo=True, MaximumMessageSize="1024")
    source.send(1, "x" * 2000, 3)
    source.send(4, group="h")
    bridge(route(source, target, inward))
    source.holds(2)
    assert sorted(target.bodies(2)) == ["1", "4"]
    target.call("SetQueueAttributes", Attributes={"MaximumMessageSize": "4096"})
    assert target.bodies(2) == ["x" * 2000, "3"]


@pytest.mark.parametrize("fifo", [False, True])
def test_a_longer_retry_stores_what_is_new(cluster, here: Sqs, fifo: bool) -> None:
    queue = here.create(fifo=fifo)
    for bodies in "a", "abc", "bcd":
        batch = [Message(body, "", body, [], "g") for body in bodies]
        assert ClusterQueue(queue.name, cluster.admin).send("source", batch) == [STORED] * len(batch)
    queue.holds(4)
    assert sorted(queue.bodies(4)) == list("abcd")
