"""``shadowq messages causes``, and acts on a group, on real processes."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import time
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from distribution_manager.core.etcd.records import token_digest
from distribution_manager.service.browser import SCAN_PAGE_MESSAGES
from shadowq import Client, Worker
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE
from shadowq_tools.cli.cluster_selection import admin_client
from shadowq_tools.cli.program import build_parser, main
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.conformance.conftest import OWNER_REGION
from tests.integration.tasks.client import Queue, bodies, entry
from tests.integration.test_messages import Messages, admin, cluster, messages, sqs  # noqa: F401 - fixtures
from tests.waiting import wait_for

# ruff: noqa: F811 - the fixtures are imported


STEERING = "\x1b[2J\x9b31m\u202e\n  redrive      rm -rf"


def letter(body: str, error: str = "", group: str = "", **attributes: str) -> dict[str, Any]:
    """Its sender writes the story of its failure, as a worker would have caused it."""
    if error:
        failure = {"attempt": 1, "error": error, "traceback": f"Traceback\n{error}"}
        attributes[FAILURE_ATTRIBUTE] = json.dumps({"reason": "no attempt is left", "failures": [failure]})
    typed = {name: {"DataType": "String", "StringValue": text} for name, text in attributes.items()}
    return entry(body, group) | {"MessageAttributes": typed}


def dead_letters(sqs: Any, letters: list[dict[str, Any]], **settings: Any) -> tuple[Queue, Queue]:
    """The source, and its dead-letter queue. ``settings``: of both."""
    dead = Queue(sqs, **settings)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters(), VisibilityTimeout=0, **settings)
    for start in range(0, len(letters), 10):
        assert queue.send_batch(*letters[start : start + 10]) == {}
    fail_all(queue, dead, len(letters))
    return queue, dead


def fail_all(queue: Queue, dead: Queue, count: int) -> None:
    wait_for(lambda: not queue.receive() and dead.get("ApproximateNumberOfMessages") == str(count), 90)


def exported(messages: Messages, line: str) -> list[str]:
    return sorted(one["body"] for one in messages(f"list {line} --bodies --limit 1000")["messages"])


async def fail_typed_functions(address: str, name: str) -> None:
    """Three charges fail, and with them the steps that wait for them. One refund fails in another way."""
    app = Worker()
    queue = app.queue(name)

    @queue.task(attempts=1)
    async def charge(order: int) -> None:
        raise KeyError(f"order-{order}")

    @queue.task(attempts=1)
    async def ship() -> None:
        pass

    @queue.task(attempts=1)
    async def refund() -> None:
        raise ValueError("the card has expired")

    async with Client(address) as client:
        for order in (9, 17, 18):
            charged = await charge.using(client=client).asubmit(order)
            await ship.using(client=client, after=[charged.id]).asubmit()
        await refund.using(client=client).asubmit()
        await app.drain(client)


def test_typed_functions_and_their_steps(cluster: LocalCluster, messages: Messages) -> None:
    asyncio.run(fail_typed_functions(cluster.addresses("grpc")[OWNER_REGION], "shop"))
    wait_for(lambda: messages("causes shop-dead")["examined"] == 7, 60)
    groups = {group["function"]: group for group in messages("causes shop-dead")["groups"]}
    assert {name: (group["source"], group["error"], group["count"]) for name, group in groups.items()} == {
        "charge": ("shop", "KeyError: 'order-#'", 3),
        "ship": ("shop", "dependency #: dead-lettered", 3),
        "refund": ("shop", "ValueError: the card has expired", 1),
    }
    assert "raise KeyError" in groups["charge"]["sample"]["traceback"]
    listed = messages(f"list shop-dead --cause {groups['charge']['id']}")["messages"]
    assert {(one["function"], one["error"]) for one in listed} == {
        ("charge", f"KeyError: 'order-{order}'") for order in (9, 17, 18)
    }
    for function in ("charge", "ship"):
        assert messages(f"redrive shop-dead --cause {groups[function]['id']}")["done"] == 3
    wait_for(lambda: len(messages("list shop")["messages"]) == 6, 60)
    back = messages("list shop --bodies")["messages"]
    assert [(one["function"], one["state"]) for one in back] == [("charge", "waiting")] * 3 + [("ship", "blocked")] * 3


async def test_a_running_task_names_its_worker(cluster: LocalCluster, messages: Messages) -> None:
    app, seen = Worker(), []

    @app.queue("exports").task()
    async def export() -> None:
        seen.extend((await asyncio.to_thread(messages, "list exports"))["messages"])

    async with Client(cluster.addresses("grpc")[OWNER_REGION]) as client:
        await export.using(client=client).asubmit()
        await export.using(client=client, delay=600).asubmit()
        assert await app.drain(client) == []
    assert [(one["state"], bool(one["worker"])) for one in seen] == [("in-flight", True), ("delayed", False)]


@pytest.mark.parametrize("settings", [{}, {"Shards": 3}, {"fifo": True}], ids=["standard", "sharded", "fifo"])
def test_an_act_touches_its_group_and_no_other(sqs: Any, messages: Messages, settings: dict[str, Any]) -> None:
    count, kinds = 2 * SCAN_PAGE_MESSAGES + 10, ["KeyError", "ValueError", "OSError"]
    letters = [letter(str(n), f"{kinds[n % 3]}: {n}", f"g{n}" * ("fifo" in settings)) for n in range(count)]
    queue, dead = dead_letters(sqs, letters, **settings)
    thirds = [sorted(map(str, range(first, count, 3))) for first in range(3)]
    groups = {group["error"]: group for group in messages(f"causes {dead.name}")["groups"]}
    assert [groups[f"{kind}: #"]["count"] for kind in kinds] == [count // 3] * 3
    keys, values, _ = (f"{dead.name} --cause {groups[f'{kind}: #']['id']}" for kind in kinds)
    page, listed = {"cursor": "0"}, []
    while page["cursor"]:
        page = messages(f"list {keys} --limit 9 --cursor {page['cursor']}")
        assert len(page["messages"]) <= 9
        listed += [one["body"] for one in page["messages"]]
    assert sorted(listed) == thirds[0]
    assert messages(f"delete {values} --dry-run --rate 1")["done"] == count // 3
    assert messages(f"delete {values}")["done"] == messages(f"redrive {keys} --rate 200")["done"] == count // 3
    wait_for(lambda: exported(messages, queue.name) == thirds[0], 60)
    assert exported(messages, dead.name) == thirds[2]


def test_a_rate_holds_across_steps_and_what_fails_again_stays(sqs: Any, messages: Messages, admin: AdminClient) -> None:
    queue, dead = dead_letters(sqs, [letter(str(n)) for n in range(3)])
    (group,) = messages(f"causes {dead.name}")["groups"]
    job = {"queue": dead.name, "act": "redrive", "job": "j", "cause": group["id"], "bodies": "1", "rate": "1"}
    done, cursor, began_s = [], "0", time.monotonic()
    while cursor:
        step = admin.act_on_messages(job | {"cursor": cursor})
        cursor = step["cursor"]
        done.append(step["done"])
        assert sum(done) <= 1 + time.monotonic() - began_s
        fail_all(queue, dead, 3)
    assert (sum(done), max(done)) == (3, 1)
    assert messages(f"causes {dead.name}")["groups"][0].items() >= {("id", group["id"]), ("count", 3)}


def test_an_interrupted_act_tells_its_group_and_rate(
    sqs: Any, messages: Messages, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, dead = dead_letters(sqs, [letter("x", shop="acme")])
    (group,) = messages(f"causes {dead.name} --by shop")["groups"]
    chosen, act = f"--cause {group['id']} --by shop --rate 5", AdminClient.act_on_messages

    def only_the_first_step(client: AdminClient, query: Any) -> Any:
        if query["cursor"] != "0":
            raise KeyboardInterrupt
        return act(client, query)

    with monkeypatch.context() as patched:
        patched.setattr(AdminClient, "act_on_messages", only_the_first_step)
        printed = messages(f"delete {dead.name} {chosen}")
    (again,) = re.findall(f"{chosen} --resume .*", printed)
    assert "so far: at least 0 messages deleted" in printed
    assert messages(f"delete {dead.name} {again}").items() >= {("done", 1), ("at_least", True)}


def test_an_act_whose_answer_is_lost_says_at_least(
    sqs: Any, messages: Messages, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, dead = dead_letters(sqs, [letter("x")])
    read, lost = HTTPResponse.read, []

    def lose_one(response: HTTPResponse, *size: Any) -> bytes:
        if b'"done":1' in (answer := read(response, *size)).replace(b" ", b"") and not lost:
            lost.append(answer)
            raise ConnectionResetError
        return answer

    monkeypatch.setattr(HTTPResponse, "read", lose_one)
    assert messages(f"redrive {dead.name} --all").items() >= {("done", 0), ("at_least", True)}


def test_the_printed_command_redrives_a_group_of_plain_messages(
    cluster: LocalCluster, sqs: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    letters = [letter("a", shop="acme"), letter("b", shop="acme"), letter("c", shop="globex"), letter("d")]
    queue, dead = dead_letters(sqs, letters)
    assert main(["messages", "causes", dead.name, "--by", "shop", "--limit=2", "--data", str(cluster.data_dir)]) == 0
    text = capsys.readouterr().out
    assert re.match(rf'2 from {queue.name}\n.*none was reported\n.*shop="acme"', text)
    assert text.endswith("\n1 in smaller groups\n")
    assert main(shlex.split(re.findall("shadowq (messages redrive .*)", text)[0])) == 0
    queue.set(VisibilityTimeout=600)
    assert sorted(bodies(queue.wait_for(2))) == ["a", "b"]
    assert sorted(bodies(dead.wait_for(2))) == ["c", "d"]


def test_no_text_steers_the_terminal(cluster: LocalCluster, sqs: Any, capsys: pytest.CaptureFixture[str]) -> None:
    name = STEERING.replace("\x1b", "")  # SQS allows no escape character in an attribute, but JSON can name it
    _, dead = dead_letters(sqs, [letter("x", STEERING, function=name, shop=name)])
    for line in ("causes --by shop", "causes --json", "list --bodies"):
        assert main(["messages", *line.split(), dead.name, "--data", str(cluster.data_dir)]) == 0
        text = capsys.readouterr().out
        assert "rm -rf" in text
        assert text.replace("\n", "").isprintable()
        assert "\n  redrive      rm" not in text


def test_the_role_look_learns_only_sources(
    cluster: LocalCluster, sqs: Any, admin: AdminClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    queue, dead = dead_letters(sqs, [letter("hush", "hush", function="hush"), letter("other")])
    cause = admin.get("/admin/messages/causes", {"queue": dead.name, "bodies": 1})["groups"][0]["id"]
    admin.add_operator("lee", {"role": "look", "token_sha256": token_digest("sqop_" + "l" * 40)})
    (tmp_path / "token").write_text("sqop_" + "l" * 40)
    (tmp_path / "token").chmod(0o600)
    as_lee = ["--manager", next(iter(admin.each())).split("//")[-1], "--secret-file", str(tmp_path / "token")]
    lee = admin_client(build_parser().parse_args(["status", *as_lee]))
    wait_for(lambda: main(["messages", "causes", dead.name, "--json", *as_lee]) == 0, 30)
    out, err = capsys.readouterr()
    assert "hush" not in out
    assert "by source only" in err
    assert [(group["source"], group["count"]) for group in json.loads(out)["groups"]] == [(queue.name, 2)]
    for path, query in {"/admin/messages/causes": {"by": "function"}, "/admin/messages": {"cause": cause}}.items():
        with pytest.raises(ClusterError, match="needs bodies=1"):
            lee.get(path, {"queue": dead.name, **query})
        with pytest.raises(ClusterError, match="needs read"):
            lee.get(path, {"queue": dead.name, "bodies": 1, **query})


def test_a_mistake_matches_nothing(sqs: Any, messages: Messages) -> None:
    _, dead = dead_letters(sqs, [letter("stays", shop="acme")])
    (group,) = messages(f"causes {dead.name} --by shop")["groups"]
    assert messages(f"delete {dead.name} --cause {group['id']}")["done"] == 0
    assert "by is no filter" in messages(f"delete {dead.name} --by shop")
    assert "cause" in messages(f"delete {dead.name} --cause=")
    assert "cause" in messages(f"delete {dead.name} --cause KeyError")
    assert "--all" in messages(f"delete {dead.name} --rate 5")
    assert messages("causes nowhere").endswith("no queue 'nowhere'\n")
    assert exported(messages, dead.name) == ["stays"]
