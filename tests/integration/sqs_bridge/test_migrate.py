"""``shadowq migrate`` between moto's server and ShadowQ."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event, Lock

import pytest

from shadowq_tools.cli import main
from tests.integration.sqs_bridge.servers import SHADOWQ, WAIT_S, Queue, Server, Sqs
from tests.waiting import wait_for

pytestmark = pytest.mark.slow


def policy(arn: str, **more: object) -> dict[str, object]:
    condition = {"ArnEquals": {"aws:SourceArn": "arn:aws:sns:us-east-1:123456789012:news"}}
    statement = {"Effect": "Allow", "Principal": {"Service": "sns.amazonaws.com"}, "Action": "sqs:SendMessage"}
    return {"Version": "2012-10-17", "Statement": [statement | {"Resource": arn, "Condition": condition} | more]}


def command(old: Sqs, new: Sqs, options: str) -> list[str]:
    return ["migrate", "--from", old.url, "--to", new.url, *options.split()]


@contextmanager
def migrating(old: Sqs, new: Sqs, options: str) -> Iterator[subprocess.Popen[str]]:
    arguments = [*SHADOWQ, *command(old, new, options)]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process: subprocess.Popen[str]) -> str:
    output = process.stdout.read()
    assert process.wait() == 0, output
    return output


def test_plan_copy_and_move(moto: Server, shadowq: Server, capsys) -> None:
    dead = moto.create("dead", fifo=True)
    settings = {"VisibilityTimeout": "77", "ContentBasedDeduplication": "true", "MessageRetentionPeriod": "600"}
    old = moto.create("orders", fifo=True, RedrivePolicy=dead.redrive_policy(7), **settings)
    old.call("SetQueueAttributes", Attributes={"Policy": json.dumps(policy(old.attributes()["QueueArn"]))})
    old.call("TagQueue", Tags={"team": "größe", "aws:cloudformation:stack-name": "shop"})
    old.send("same", "same", "last")
    dead.send("dead")

    assert main(command(moto, shadowq, "ord*")) == 0
    plan = " ".join(capsys.readouterr().out.split())
    assert "orders.fifo dead.fifo queue, tags, RedrivePolicy, Policy 3" in plan
    assert "reaches only SQS" in plan
    assert "pause the producers" in plan
    assert not shadowq.call("ListQueues")

    assert main(command(moto, shadowq, "ord* --copy")) == 0
    new, new_dead = shadowq.queue(old.name), shadowq.queue(dead.name)
    found = new.attributes()
    assert settings.items() <= found.items()
    assert json.loads(found["Policy"]) == policy(found["QueueArn"])
    assert json.loads(found["RedrivePolicy"]) == json.loads(new_dead.redrive_policy(7))
    assert new.call("ListQueueTags")["Tags"] == {"team": "größe"}
    assert old.depth() == 3

    new.call("SetQueueAttributes", Attributes={"VisibilityTimeout": "5"})
    capsys.readouterr()
    assert main(command(moto, shadowq, "ord* --copy --json")) == 0
    _, row = json.loads(capsys.readouterr().out)
    assert (row["copy"], row["notes"][0]) == (
        [],
        "it exists at the new endpoint, and keeps its other VisibilityTimeout",
    )

    with migrating(moto, shadowq, "ord* --move --quiet-period 1 --visibility-timeout 7") as process:
        assert "orders.fifo is empty: its producers can switch" in output_of(process)
    assert (new.bodies(3), new_dead.bodies(1), old.depth()) == (["same", "same", "last"], ["dead"], 0)


def asks(**options: str) -> dict[str, object]:
    return {
        f"shadowq.{name.replace('_', '-')}": {"DataType": "String", "StringValue": text}
        for name, text in options.items()
    }


def test_linked_tasks_stay_unharmed_and_the_others_move(shadowq: Server, tmp_path) -> None:
    dead, events = shadowq.create("dead"), shadowq.create("events")
    old = shadowq.create("jobs", StatusRetentionSeconds="600", RedrivePolicy=dead.redrive_policy(1))
    shadowq.create("other", RedrivePolicy=dead.redrive_policy(1))
    dead.send("of other")
    old.send("build", MessageAttributes=asks(name="build"))
    old.send("deploy", MessageAttributes=asks(after="build"))
    old.send("asked", MessageAttributes=asks(reply_to="events"))
    old.send("free", MessageAttributes=asks(name="free", unique_key="key"))
    with closing(Server("shadowq", tmp_path / "new")) as server:
        new = server.create("jobs", DelaySeconds="900")
        new.send("holder", MessageAttributes=asks(unique_key="key"))
        assert main(command(shadowq, server, "jobs --copy")) == 0
        with migrating(
            shadowq, server, "jobs --move --quiet-period 1 --visibility-timeout 11 --without unique-key"
        ) as process:
            assert "3 stay in jobs" in process.stdout.read()
            assert process.wait() == 1
        assert new.bodies(1) == ["free"]
    status = old.call("GetQueueAttributes", AttributeNames=["Status.free"])["Attributes"]["Status.free"]
    assert (json.loads(status)["state"], events.depth(), dead.depth()) == ("moved", 0, 1)
    assert old.bodies(3) == ["build", "asked", "deploy"]


def test_unique_keys_need_consent_before_anything_moves(moto: Server, shadowq: Server, capsys) -> None:
    first = shadowq.create("key-a")
    keyed = shadowq.create("key-b", RedrivePolicy=shadowq.create("key-dead").redrive_policy(1))
    first.send("plain")
    first.send("asked", MessageAttributes=asks(reply_to="key-dead", unique_key="stays-anyway"))
    keyed.send(*range(25))
    keyed.send("once", MessageAttributes=asks(unique_key="key"))
    assert main(command(shadowq, moto, "key-*")) == 0
    assert "unless you add --without unique-key" in capsys.readouterr().out
    assert main(command(shadowq, moto, "key-* --copy")) == 0
    assert main(command(shadowq, moto, "key-* --move --quiet-period 1")) == 1
    refusal = capsys.readouterr().err
    assert "tasks of key-b" in refusal
    assert "To migrate anyway, add --without unique-key" in refusal
    assert (moto.queue("key-a").depth(), moto.queue("key-b").depth()) == (0, 0)
    assert [one.attributes()["ApproximateNumberOfMessages"] for one in (first, keyed)] == ["2", "26"]
    assert keyed.bodies(26) == [*map(str, range(25)), "once"]


def test_allowed_regions_are_copied_or_left_out_by_name(moto: Server, shadowq: Server, tmp_path, capsys) -> None:
    shadowq.create("resident", AllowedRegions="dev", AllowedExports="audit").send("private")
    with closing(Server("shadowq", tmp_path / "new")) as server:
        server.call("ListQueues")  # This waits until it has started.
        assert main(command(shadowq, server, "resident --copy")) == 0
        assert server.queue("resident").attributes().items() >= {("AllowedRegions", "dev"), ("AllowedExports", "audit")}
    for step in ("--copy", "--move --quiet-period 1"):
        assert main(command(shadowq, moto, f"resident {step}")) == 1
        assert "--without AllowedRegions" in capsys.readouterr().err
    assert main(command(shadowq, moto, "resident --copy --without regions")) == 0
    assert moto.queue("resident").depth() == 0


def test_a_mistake_gets_one_line(moto: Server, shadowq: Server, capsys) -> None:
    def complaint(options: str, new: Sqs = shadowq) -> str:
        assert main(command(moto, new, options)) == 1
        (line,) = capsys.readouterr().err.splitlines()
        return line

    odd = moto.create("odd", Policy=json.dumps(policy("*", Principal={"Federated": "example.org"})))
    odd.send(1)
    assert "has no queue none: check the name" in complaint("none")
    assert "no queue that matches none*" in complaint("none*")
    assert "run this with --copy first" in complaint("odd --move")
    assert "the same queue odd" in complaint("odd --move", Sqs(moto.url.replace("127.0.0.1", "localhost")))
    assert "(none) could not be found" in complaint("odd --to-profile none")
    assert "name one of" in complaint("odd --without policy")
    assert "add --without Policy" in complaint("odd --copy")
    assert "run this with --copy first, or add --without Policy" in complaint("odd --move")
    assert main(command(moto, shadowq, "odd --copy --without Policy")) == 0
    moto.faults(("ListQueues", "AccessDenied"))
    assert "allow sqs:ListQueues on all queues (*), or name each" in complaint("od*")
    moto.faults(("", "InvalidClientTokenId"))
    assert "correct or renew the credentials" in complaint("odd --move")
    assert odd.bodies(1) == ["1"]


@pytest.mark.long
def test_a_queue_of_shadowq_is_made_elsewhere_without_its_own_attributes(here, moto, shadowq, capsys) -> None:
    sources = [here.create("own", MaxInFlight="5").attributes()["QueueArn"]]
    dead = here.create(RedriveAllowPolicy=json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": sources}))
    here.queue("own").call("SetQueueAttributes", Attributes={"RedrivePolicy": dead.redrive_policy(3)})
    for new in (moto, shadowq):
        assert main(command(here, new, "own --copy")) == 0
        assert "MaxInFlight" in capsys.readouterr().out
        found = new.queue("own").attributes()
        assert json.loads(found["RedrivePolicy"]) == json.loads(new.queue(dead.name).redrive_policy(3))
    assert found["QueueArn"] in shadowq.queue(dead.name).attributes()["RedriveAllowPolicy"]


@pytest.mark.long
def test_a_pause_is_reported_and_not_copied(moto: Server, shadowq: Server, capsys) -> None:
    shadowq.create("orders").call("TagQueue", Tags={"shadowq:paused": "true", "team": "shop"})
    assert main(command(shadowq, moto, "orders --copy")) == 0
    assert "it is paused" in capsys.readouterr().out
    assert moto.queue("orders").call("ListQueueTags")["Tags"] == {"team": "shop"}


def test_a_queue_with_a_delayed_message_is_not_empty(moto: Server, shadowq: Server) -> None:
    queue = moto.create()
    queue.send(1, DelaySeconds=900)
    shadowq.create(queue.name)
    with migrating(moto, shadowq, f"{queue.name} --move --quiet-period 1") as process:
        assert "1 left" in process.stdout.readline()
        time.sleep(3)
        process.terminate()
        assert "nothing is lost. Rerun the command" in process.stdout.read()
        assert process.wait() == 1


@pytest.mark.long
@pytest.mark.parametrize("fifo", [False, True])
def test_dead_letters_move_even_if_their_failure_exceeds_a_limit(shadowq: Server, tmp_path, fifo: bool) -> None:
    dead = shadowq.create(fifo=fifo, MaximumMessageSize="1024")
    queue = shadowq.create(fifo=fifo, RedrivePolicy=dead.redrive_policy(1), VisibilityTimeout="0")
    value, others = {"DataType": "String", "StringValue": "600"}, {"eleven": "abcdefghi", "x" * 980: "", "fits": ""}
    for body, names in others.items():
        queue.send(body, MessageAttributes=dict.fromkeys(["shadowq.estimate-seconds", *names], value))
    wait_for(lambda: not queue.call("ReceiveMessage").get("Messages") and dead.depth() == 3, WAIT_S, "dead letters")
    with closing(Server("shadowq", tmp_path / "new")) as new:
        target = new.create(dead.name.removesuffix(".fifo"), fifo=fifo, MaximumMessageSize="1024")
        with migrating(shadowq, new, f"{dead.name} --move --quiet-period 1") as process:
            assert "is retried without shadowq.failure" in output_of(process)
        moved = {one["Body"]: set(one["MessageAttributes"]) for one in target.take(3)}
    assert list(moved) == list(others) or not fifo
    moved["fits"].remove("shadowq.failure")
    assert moved == {body: {"shadowq-estimate-seconds", *names} for body, names in others.items()}


class Application:
    """A producer and a consumer, each with a queue or paused. Neither retries a call."""

    def __init__(self, queue: Queue, stop: Event) -> None:
        self.name, self.fifo = queue.name, queue.fifo
        self.sent, self.received = 0, []
        self._queues: dict[str, Queue | None] = {"producer": queue, "consumer": queue}
        self._locks = {role: Lock() for role in self._queues}
        self._stop = stop

    def switch(self, role: str, side: Sqs | None) -> None:
        with self._locks[role]:
            self._queues[role] = side and side.queue(self.name)

    def run(self, role: str) -> None:
        while not self._stop.wait(0.5 if role == "producer" else 0.2):
            with self._locks[role]:
                if (queue := self._queues[role]) and role == "producer":
                    queue.send(*range(self.sent, self.sent + 3))
                    self.sent += 3
                elif queue:
                    self.received += (int(message["Body"]) for message in queue.consume())


def switch(applications: list[Application], role: str, side: Sqs | None) -> None:
    with ThreadPoolExecutor(len(applications)) as threads:
        list(threads.map(lambda one: one.switch(role, side), applications))


def migrate_under_load(applications: list[Application], old: Sqs, new: Sqs, first: str) -> None:
    """Does what the command says."""
    assert main(command(old, new, "load-* --copy")) == 0
    switch(applications, "consumer", None)
    wait_for(lambda: all(one.sent > len(one.received) + 30 for one in applications), WAIT_S, "a backlog")
    switch(applications, "consumer", old)
    switch(applications, first, new)
    step, second = ("--move", "producer") if first == "consumer" else ("--wait", "consumer")
    with migrating(old, new, f"load-* {step} --quiet-period 5") as process:
        if first == "consumer":
            goals = {one: one.sent + 30 for one in applications}
            wait_for(lambda: all(len(one.received) > goal for one, goal in goals.items()), WAIT_S, "messages move")
            switch([one for one in applications if not one.fifo], "producer", new)
            switch([one for one in applications if one.fifo], "producer", None)
        output = output_of(process)
    assert all(f"{one.name} is empty: its {second}s can switch" in output for one in applications)
    switch(applications, second, new)
    with migrating(old, new, "load-* --move --quiet-period 1") as process:
        output_of(process)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("kind", "orders"), [("moto", "consumer producer"), ("shadowq", "producer consumer")])
def test_20_queues_migrate_under_load_and_back(request, here: Sqs, kind: str, orders: str) -> None:
    old, new, stop = Sqs(request.getfixturevalue(kind).url, retries=False), Sqs(here.url, retries=False), Event()
    for url in here.call("ListQueues", QueueNamePrefix="load-").get("QueueUrls", ()):
        here.call("DeleteQueue", QueueUrl=url)
    dead = [old.create(fifo=fifo) for fifo in (False, True)]
    dead[0].send("dead")
    queues = [old.create(f"load-{n}", fifo=n % 2 == 1, RedrivePolicy=dead[n % 2].redrive_policy(5)) for n in range(20)]
    applications = [Application(queue, stop) for queue in queues]
    with ThreadPoolExecutor(40) as threads:
        clients = [threads.submit(one.run, role) for one in applications for role in ("producer", "consumer")]
        try:
            for first in orders.split():
                migrate_under_load(applications, old, new, first)
                assert [side.queue(dead[0].name).depth() for side in (old, new)] == [0, 1]
                old, new = new, old
            switch(applications, "producer", None)
            for queue in queues:
                queue.holds(0)
        finally:
            stop.set()
            for client in clients:
                client.result()
    print(f"{kind}: {sum(one.sent for one in applications)} messages")
    for one in applications:
        assert (one.received if one.fifo else sorted(one.received)) == list(range(one.sent))
