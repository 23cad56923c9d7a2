"""What a bridge does with odd records, with topics and queues that change, and with mistakes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewPartitions, NewTopic

from shadowq_tools.bridge.records import Record
from shadowq_tools.cli import main
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.kafka.brokers import NOIDA, WAIT_S, Broker, started
from tests.integration.kafka.site import Site
from tests.waiting import wait_for

pytestmark = pytest.mark.long


def test_keys_are_groups_and_headers_are_attributes(broker: Broker, site: Site) -> None:
    source, inward, outward, target = broker.create(), site.queue(fifo=True), site.queue(), broker.create()
    broker.write(source, [Record(b"ann", "grüß".encode(), [("kind", b"order"), ("raw", b"\xff")])])
    given = {"MessageGroupId": "bob", "MessageAttributes": {"count": {"DataType": "Number", "StringValue": "7"}}}
    sent = site.sqs.send_message(QueueUrl=site.url(outward), MessageBody="hello", **given)
    bridge = site.bridge(broker, f"--in {source}:{inward} --out {outward}:{target}")
    (message,) = site.take(inward, 1)
    attributes = message["MessageAttributes"]
    assert (message["Body"], message["Attributes"]["MessageGroupId"]) == ("grüß", "ann")
    assert (attributes["kind"]["StringValue"], attributes["raw"]["BinaryValue"]) == ("order", b"\xff")
    assert json.loads(attributes["kafka.record"]["StringValue"]).items() > {"topic": source, "offset": 0}.items()
    bridge.shows("messages_total", 2)
    assert bridge.stop() == [1, 1]
    (record,) = broker.read(target)
    assert (record.key(), record.value()) == (b"bob", b"hello")
    assert record.headers() == [("count", b"7"), ("sqs.message-id", sent["MessageId"].encode())]
    assert sent["MessageId"] in str([one.get("given") for one in site.cluster.admin.read_log(outward, {})])


def test_odd_records_come_back_as_they_were(broker: Broker, site: Site) -> None:
    source, queue, target = broker.create(), site.queue(), broker.create()
    records = [
        Record(b"\0\1", bytes(range(256)), [("a b", b"1"), ("twice", b"1"), ("twice", None)]),
        Record(b"tombstone", None, [(f"h{number:02}", b"x") for number in range(15)]),
        Record(b"", b"", []),
        *(Record(None, letter * 1_048_000, []) for letter in (b"a", b"b", b"c")),
    ]
    broker.write(source, records)
    site.bridge(broker, f"--in {source}:{queue} --out {queue}:{target}").shows("messages_total", 2 * len(records))
    assert [(one.key(), one.value(), one.headers()[:-1]) for one in broker.read(target)] == records


def test_records_pass_through_all_shards_once_and_in_order(broker: Broker, site: Site) -> None:
    source, target = broker.create(), broker.create()
    wait_for(site.cluster.is_upgraded, WAIT_S)
    queue = site.queue(
        fifo=True, Shards="3", DeduplicationScope="messageGroup", FifoThroughputLimit="perMessageGroupId"
    )
    records = [Record(b"g%d" % (number // 25 % 10), b"%d" % number, []) for number in range(600)]
    for some in (records[:300], records[300:]):
        broker.write(source, some)
        inward = site.bridge(broker, f"--in {source}:{queue}")
        inward.shows("messages_total", len(some))
        inward.kill()
    assert site.state(queue)["ready_shards"] == [0, 1, 2]
    site.bridge(broker, f"--out {queue}:{target}").shows("messages_total", len(records))
    found = sorted(((one.key(), one.value()) for one in broker.read(target)), key=lambda pair: pair[0])
    assert found == sorted((record[:2] for record in records), key=lambda pair: pair[0])


def test_tasks_and_copies_go_through_bridges(broker: Broker, site: Site) -> None:
    source, copies, target = broker.create(), site.queue(), broker.create()
    queue = site.queue(CopyTo=copies)
    asks = [("priority", "1"), ("unique-key", "k"), ("unique-key", "k"), ("priority", "5"), ("reply-to", copies)]
    broker.write(source, [Record(None, value.encode(), [(f"shadowq.{name}", value.encode())]) for name, value in asks])
    site.bridge(broker, f"--in {source}:{queue}").shows("partitions_blocked", 1)
    site.bridge(broker, f"--out {queue}:{target}").shows("lag", 0)
    assert broker.values(target) == [b"5", b"k", b"1"]
    assert site.bodies(copies, 3) == ["5", "k", "1"]


def test_aborted_records_stay_out_and_leave_no_lag(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue()
    producer = broker.transactional(topic)
    for value in ("kept", "aborted", "kept too", "aborted"):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        (producer.abort_transaction if value == "aborted" else producer.commit_transaction)()
    bridge = site.bridge(broker, f"--in {topic}:{queue}")
    assert site.bodies(queue, 2) == ["kept", "kept too"]
    bridge.shows("lag", 0)
    assert bridge.stop() == [2]


def test_partitions_are_added_while_it_runs(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue()
    bridge = site.bridge(broker, f"--in {topic}:{queue}")
    bridge.shows("route_up", 1)
    broker.admin.create_partitions([NewPartitions(topic, 3)])[topic].result()
    broker.write(topic, [b"new"], partition=2)
    assert site.bodies(queue, 1) == ["new"]
    assert bridge.metric("partitions", state="healthy") == 3


def test_a_deep_queue_holds_the_topic_back(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue()
    broker.write(topic, [b"%d" % number for number in range(25)])
    bridge = site.bridge(broker, f"--in {topic}:{queue} --depth-max 10")
    bridge.shows("lag", 15)
    assert (bridge.metric("held_back"), site.state(queue)["held"]) == (1, 10)
    assert site.bodies(queue, 25) == list(map(str, range(25)))


def test_a_refused_record_blocks_only_its_partition_until_the_queue_allows_it(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(2), site.queue(MaximumMessageSize="1024")
    broker.write(topic, [b"before", b"x" * 2000, b"behind"], partition=0)
    bridge = site.bridge(broker, f"--in {topic}:{queue}")
    bridge.shows("partitions_blocked", 1)
    broker.write(topic, [b"beside"], partition=1)
    assert site.bodies(queue, 2) == ["before", "beside"]
    assert "offset 1 of partition 0 is refused" in bridge.log.read_text()
    site.sqs.set_queue_attributes(QueueUrl=site.url(queue), Attributes={"MaximumMessageSize": "4096"})
    assert site.bodies(queue, 2) == ["x" * 2000, "behind"]


def test_notes_take_the_place_of_refused_records(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue(MaximumMessageSize="1024")
    broker.write(topic, [b"x" * 2000, b"x" * 3_000_000, b"behind"])
    bridge = site.bridge(broker, f"--in {topic}:{queue} --refused note")
    *notes, last = site.take(queue, 3)
    envelopes = [json.loads(note["MessageAttributes"]["kafka.record"]["StringValue"]) for note in notes]
    assert [(one["offset"], one["value"]) for one in envelopes] == [(0, "refused"), (1, "refused")]
    assert "shorter than 1024 bytes" in notes[0]["Body"]
    assert (last["Body"], bridge.metric("notes_total")) == ("behind", 2)


def test_a_topic_and_then_a_queue_are_made_anew(broker_with_topic_ids: Broker, site: Site) -> None:
    """A refused record pauses the consumer: Tansu's answer to a fetch from a deleted topic crashes librdkafka."""
    broker = broker_with_topic_ids
    topic, queue = broker.create(), site.queue(MaximumMessageSize="1024")
    broker.write(topic, [b"old"])
    broker.write(topic, [b"x" * 2000])
    bridge = site.bridge(broker, f"--in {topic}:{queue}")
    bridge.shows("partitions_blocked", 1)
    bridge.shows("lag", 1)
    assert site.bodies(queue, 1) == ["old"]
    broker.delete(topic)
    broker.write(broker.create(name=topic), [b"1", b"2"])
    assert site.bodies(queue, 2) == ["1", "2"]
    site.sqs.delete_queue(QueueUrl=site.url(queue))
    site.sqs.create_queue(QueueName=queue)
    assert site.bodies(queue, 2) == ["1", "2"]


def test_without_topic_ids_a_shorter_topic_stops_the_bridge(site: Site, tmp_path: Path) -> None:
    with started(NOIDA, tmp_path, free_ports(1)[0]) as broker:
        topic, queue = broker.create(), site.queue()
        broker.write(topic, [b"1", b"2"])
        bridge = site.bridge(broker, f"--in {topic}:{queue}")
        site.take(queue, 2)
        broker.delete(topic)
        broker.write(broker.create(name=topic), [b"new"])
        assert "use --generation 2" in bridge.failure()[-1]
        site.bridge(broker, f"--in {topic}:{queue} --generation 2")
        assert site.bodies(queue, 1) == ["new"]


@pytest.mark.parametrize("found", ["another record", "no record"])
def test_a_truncated_partition_that_has_grown_again_stops_the_bridge(site: Site, tmp_path: Path, found: str) -> None:
    """Without topic ids, a topic that is made anew looks like one that was truncated."""
    with started(NOIDA, tmp_path, free_ports(1)[0]) as broker:
        topic, queue = broker.create(), site.queue()
        broker.write(topic, [b"kept", b"lost"])
        first = site.bridge(broker, f"--in {topic}:{queue}")
        site.take(queue, 2)
        first.stop()
        broker.delete(topic)
        broker.create(name=topic)
        if found == "no record":  # offset 1 is the marker of a transaction
            producer = broker.transactional(topic)
            producer.begin_transaction()
            producer.produce(topic, b"new")
            producer.commit_transaction()
        broker.write(topic, [b"1", b"2", b"3"])
        assert f"offset 1, but Kafka has {found} there" in site.bridge(broker, f"--in {topic}:{queue}").failure()[-1]
        assert site.state(queue)["held"] == 0


def test_a_compacted_topic_may_lack_the_last_record_that_the_queue_has(site: Site, tmp_path: Path) -> None:
    """An aborted record stands in for one that was compacted away."""
    with started(NOIDA, tmp_path, free_ports(1)[0]) as broker:
        topic, queue = broker.create(), site.queue()
        broker.write(topic, [b"old"])
        first = site.bridge(broker, f"--in {topic}:{queue}")
        site.take(queue, 1)
        first.stop()
        broker.delete(topic)
        broker.admin.create_topics([NewTopic(topic, 1, 1, config={"cleanup.policy": "compact"})])[topic].result()
        producer = broker.transactional(topic)
        producer.begin_transaction()
        producer.produce(topic, b"old", b"key")
        producer.flush()
        producer.abort_transaction()
        broker.write(topic, [Record(b"key", b"new", [])])
        bridge = site.bridge(broker, f"--in {topic}:{queue}")
        assert site.bodies(queue, 1) == ["new"]
        assert "compacted away" in bridge.log.read_text()


def test_records_that_kafka_deleted_too_early_are_counted(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue()
    broker.write(topic, [b"0"])
    first = site.bridge(broker, f"--in {topic}:{queue}")
    site.take(queue, 1)
    first.stop()
    broker.write(topic, [b"1", b"2"])
    broker.write(topic, [b"3"])
    for deleted in broker.admin.delete_records([TopicPartition(topic, 0, 3)]).values():
        deleted.result()
    site.bridge(broker, f"--in {topic}:{queue}").shows("offsets_missed_total", 2)
    assert site.bodies(queue, 1) == ["3"]


def test_records_that_kafka_deleted_before_the_first_delivery_are_counted(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(), site.queue(MaximumMessageSize="1024")
    broker.write(topic, [b"x" * 2000])
    broker.write(topic, [b"behind"])
    bridge = site.bridge(broker, f"--in {topic}:{queue}")
    bridge.shows("partitions_blocked", 1)
    for deleted in broker.admin.delete_records([TopicPartition(topic, 0, 1)]).values():
        deleted.result()
    assert site.bodies(queue, 1) == ["behind"]
    assert bridge.metric("offsets_missed_total") == 1


def test_a_stuck_dead_letter_neither_stops_a_route_nor_counts_as_its_lag(broker: Broker, site: Site) -> None:
    topic, dead = broker.create(), site.queue(fifo=True)
    arn = site.sqs.get_queue_attributes(QueueUrl=site.url(dead), AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    queue = site.queue(fifo=True, RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1}))
    for body in "123":
        site.sqs.send_message(
            QueueUrl=site.url(queue), MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body
        )
    assert site.sqs.receive_message(QueueUrl=site.url(queue), VisibilityTimeout=0)["Messages"]
    site.sqs.delete_queue(QueueUrl=site.url(dead))
    bridge = site.bridge(broker, f"--out {queue}:{topic}")
    bridge.shows("messages_total", 2)
    bridge.shows("lag", 0)
    assert (bridge.metric("route_up"), site.state(queue)["ready_shards"]) == (1, [])
    assert broker.values(topic) == [b"2", b"3"]
    site.sqs.create_queue(QueueName=dead, Attributes={"FifoQueue": "true"})
    assert site.bodies(dead, 1) == ["1"]


def test_the_broker_goes_away_and_returns(site: Site, tmp_path: Path) -> None:
    (port,), outward, inward = free_ports(1), site.queue(), site.queue()
    with started(NOIDA, tmp_path, port) as broker:
        topic = broker.create()
        bridge = site.bridge(broker, f"--out {outward}:{topic} --in {topic}:{inward} --depth-max 1")
        bridge.shows("route_up", 2)
        bridge.shows("broker_up", 1, broker=broker.address)
    bridge.shows("broker_up", 0, broker=broker.address)
    site.send(outward, "meanwhile")
    (line,) = site.bridge(broker, f"--in {topic}:{inward}").failure()
    assert "no broker answers" in line
    bridge.shows("route_up", 0)
    with started(NOIDA, tmp_path, port):
        assert site.bodies(inward, 1) == ["meanwhile"]
        broker.write(topic, [b"x"] * 8)
        bridge.shows("lag", 7, direction="in")
        bridge.shows("broker_up", 1, broker=broker.address)


def test_a_topic_that_refuses_a_message_is_quoted_each_time(broker: Broker, site: Site) -> None:
    topic, queue = broker.create(message_bytes_max=2000), site.queue()
    site.send(queue, "x" * 9000)
    bridge = site.bridge(broker, f"--out {queue}:{topic}")
    wait_for(lambda: bridge.metric("failures_total") >= 3, WAIT_S)
    bridge.stop()
    assert {"too large" in line for line in bridge.log.read_text().splitlines() if "pauses" in line} == {True}


def test_mistakes_get_one_line(broker: Broker, site: Site, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    topic, queue = broker.create(), site.queue()
    (tmp_path / "unsafe").write_text("isolation.level = read_uncommitted")
    (tmp_path / "unknown").write_text("# a comment\nno.such=1")
    (tmp_path / "sasl").write_text("security.protocol=SASL_SSL")
    (tmp_path / "acks").write_text("acks=1")
    assert main(["operators", "add", "reader", "--role=read", f"--data={site.cluster.data_dir}"]) == 0
    (tmp_path / "token").write_text(capsys.readouterr().out)
    assert "`acks` must" in site.bridge(broker, f"--out {queue}:{topic} --kafka-settings {tmp_path}/acks").failure()[-1]
    manager = next(iter(site.cluster.admin.each())).removeprefix("http://")
    reader = [f"--manager={manager}", f"--secret-file={tmp_path}/token"]
    command = [sys.executable, "-m", "distribution_manager", "bridge", f"--brokers={broker.address}", *reader]
    refused = subprocess.run([*command, f"--in={topic}:{queue}"], capture_output=True, timeout=WAIT_S, check=False)
    assert b"this needs operate" in refused.stderr
    mistakes = {
        f"--in {topic}:{queue} --kafka-settings {tmp_path}/sasl": "set sasl.mechanism",
        f"--in shadowq-test-none:{queue}": "there is no topic 'shadowq-test-none'",
        f"--out none:{topic}": "there is no queue 'none'",
        f"--in {topic}:{queue} --out {queue}:{topic}": "the routes form a loop",
        f"--in {topic}:{queue} --kafka-settings {tmp_path}/unsafe": "remove isolation.level",
        f"--in {topic}:{queue} --kafka-settings {tmp_path}/unknown": "no.such",
    }
    for options, text in mistakes.items():
        (line,) = site.bridge(broker, options).failure()
        assert text in line
