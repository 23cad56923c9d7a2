"""Many tasks, submitted or awaited together."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from distribution_manager.access.rate_limits import ThrottledError
from distribution_manager.frontends.grpc import submitting, tasks_service
from distribution_manager.service.errors import NoSuchQueueError, QueueUnavailableError
from distribution_manager.service.queue_service import QueueService
from shadowq import (
    BlockingClient,
    Client,
    ClientError,
    Fail,
    NewTask,
    TaskFailed,
    Worker,
    asubmit_many,
    results,
    submit_many,
)
from shadowq.v1 import tasks_pb2 as pb
from shadowq.v1.order import lanes_of
from shadowq.worker.client import PART_BYTES_MAX, SUBMITTING_BYTES_MAX, SUBMITTING_CALLS_MAX, _chains
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("shadowq")

app = Worker()


@app.queue("bulk").task()
async def double(number: int) -> int:
    if number < 0:
        raise Fail("negative")
    return 2 * number


@pytest.fixture
def around_sends(monkeypatch):
    """Installs ``wrapper(bodies, send)`` around each batch that the manager stores."""
    send = QueueService.send

    def install(wrapper):
        async def wrapped(service, queue, batch, *others):
            return await wrapper([one.body for one in batch], lambda: send(service, queue, batch, *others))

        monkeypatch.setattr(QueueService, "send", wrapped)

    return install


@pytest.fixture
def requests(monkeypatch):
    counts, read = Counter(), tasks_service._read_first

    async def counted(context, kind):
        counts[kind] += 1
        return await read(context, kind)

    monkeypatch.setattr(tasks_service, "_read_first", counted)
    return counts


@pytest.mark.parametrize(("queue", "groups"), [("q", 1), ("q.fifo", 400), ("q.fifo", 40)])
async def test_400_tasks_are_in_flight_at_once(client, shadowq, around_sends, queue, groups):
    """So a thousand take three round trips."""
    barrier = asyncio.Barrier(40)

    async def wait_for_all(bodies, send):
        await barrier.wait()
        return await send()

    await client.create_queue("q.fifo")
    around_sends(wait_for_all)
    tasks = [NewTask(f"ü{n}", group=str(n % groups), unique_key=str(n)) for n in range(400)]
    ids = await client.submit_many(queue, tasks)
    stored = {one["MessageId"]: one["Body"] for one in shadowq.messages(queue)}
    assert [stored[one] for one in ids] == [f"ü{n}" for n in range(400)]


@pytest.mark.parametrize("first", ["succeeds", "fails", "is cancelled"])
async def test_submits_that_miss_their_queue_at_once_leave_its_creation_to_the_first(client, monkeypatch, first):
    call, submit, create, missed, created = double.prepare(1), client._submit, client.create_queue, [], []

    async def counted(*arguments):
        try:
            return await submit(*arguments)
        except ClientError:
            missed.append(asyncio.current_task())
            raise

    async def held(queue, **attributes):
        created.append(queue)
        if len(created) == 1:
            await until(lambda: len(missed) == 20)
            if first == "fails":
                raise ClientError("UNAVAILABLE", "not now")
            if first == "is cancelled":
                missed[0].cancel()
        await create(queue, **attributes)

    monkeypatch.setattr(client, "_submit", counted)
    monkeypatch.setattr(client, "create_queue", held)
    await asyncio.gather(*(call._declared.submit([call._task], client) for _ in range(20)), return_exceptions=True)
    stored, creations = (20, 1) if first == "succeeds" else (19, 19)
    assert ((await client.counts("bulk")).waiting, created.count("bulk")) == (stored, creations)


async def test_fifo_groups_keep_their_order_through_delays_and_lost_answers(client, shadowq, around_sends):
    calls = []

    async def disturb(bodies, send):
        calls.append(bodies)
        number = len(calls)
        await asyncio.sleep(0.02 * (number % 3))
        sent = await send()
        if number % 7 == 0:
            raise QueueUnavailableError("the outcome is unknown")
        return sent

    await client.create_queue("q.fifo")
    around_sends(disturb)
    groups = [n % 2 and n % 17 for n in range(300)]
    async with Client(shadowq.grpc) as patient:
        await patient.submit_many("q.fifo", [NewTask(n, group=str(groups[n]), unique_key=str(n)) for n in range(300)])
    stored = [int(one["Body"]) for one in shadowq.messages("q.fifo")]
    assert sorted(stored, key=groups.__getitem__) == sorted(range(300), key=groups.__getitem__)


async def test_a_task_follows_the_one_that_it_names(client):
    tasks = [NewTask(n, name=f"t{n}", after=[f"t{n - 120}"] if n >= 120 else []) for n in range(240)]
    await client.submit_many("q", tasks)
    assert await client.counts("q") == (120, 0, 120)


def test_lanes():
    options = [
        {"name": "a"},
        {"name": "b"},
        {"after": "a"},
        {"after": "older"},
        *[{"group": "g", "unique_key": "k"}] * 2,
    ]
    tasks = [NewTask("x", **one).message for one in options]
    assert lanes_of(tasks, fifo=False) == [[0, 2], [1], [3], [4, 5]]
    assert lanes_of(tasks, fifo=True) == [[0, 1, 2, 3], [4, 5]]


@pytest.mark.parametrize(("count", "characters"), [(10_000, 1), (300, 50_000), (30, 500_000)])
def test_what_is_in_flight_is_bounded(count, characters):
    task = NewTask("ü" * characters).message
    chains, at_once = _chains([task] * count, fifo=False)
    largest = max(len(part) for chain in chains for part in chain) * task.ByteSize()
    assert largest <= PART_BYTES_MAX
    assert at_once * largest <= SUBMITTING_BYTES_MAX
    assert 1 < at_once <= SUBMITTING_CALLS_MAX


async def test_an_error_says_which_tasks_are_stored(client, shadowq, around_sends):
    async def fail_one_batch(bodies, send):
        if "30" in bodies:
            raise QueueUnavailableError("no quorum")
        return await send()

    around_sends(fail_one_batch)
    async with Client(shadowq.grpc, patience_s=0) as hasty:
        with pytest.raises(ClientError, match=r"^UNAVAILABLE.*Later tasks were stored") as caught:
            await hasty.submit_many("q", map(NewTask, range(200)))
    assert caught.value.ids == {int(one["Body"]): one["MessageId"] for one in shadowq.messages("q")}
    assert (len(caught.value.ids), len(caught.value.stored)) == (190, 30)


async def test_stored_tasks_are_not_sent_again_behind_a_throttled_batch(client, shadowq, around_sends):
    """A quota may hold that batch back for longer than retries are recognised."""
    attempts = Counter()

    async def throttle_one_batch(bodies, send):
        attempts[bodies[0]] += 1
        if "30" in bodies and attempts["30"] < 3:
            raise ThrottledError("slow down", "", 0)
        return await send()

    around_sends(throttle_one_batch)
    async with Client(shadowq.grpc) as patient:
        ids = await patient.submit_many("q", map(NewTask, range(100)))
    assert dict(enumerate(ids)) == {int(one["Body"]): one["MessageId"] for one in shadowq.messages("q")}
    assert {first: count for first, count in attempts.items() if count > 1} == {"30": 3}


async def test_a_refused_task_is_named_by_its_place_in_the_whole(client, shadowq):
    with pytest.raises(ClientError, match=r"^INVALID_ARGUMENT: tasks\[150\]") as caught:
        await client.submit_many("q", [NewTask(n, priority=9 if n == 150 else 3) for n in range(250)])
    assert caught.value.ids == {int(one["Body"]): one["MessageId"] for one in shadowq.messages("q")}


async def test_other_clients_get_the_order_that_they_know(client, around_sends):
    seen = []

    async def fail_the_second(bodies, send):
        seen.append(bodies[0])
        if len(seen) == 2:
            raise QueueUnavailableError("no quorum")
        return await send()

    around_sends(fail_the_second)
    with pytest.raises(ClientError) as caught:
        await client._call("Submit", pb.SubmitRequest(queue="q", tasks=[{"body": str(n)} for n in range(50)]))
    assert (seen, list(caught.value.ids)) == (["0", "10"], [*range(10)])


async def test_functions_are_submitted_and_awaited_together(requests):
    assert submit_many([]) == results([]) == []
    jobs = submit_many(double.using(group=f"g{n}").prepare(n) for n in range(110))
    jobs += await asubmit_many(map(double.prepare, range(110, 120)))
    with pytest.raises(TimeoutError):
        results(jobs, timeout_s=0)
    await app.drain()
    assert results(jobs) == [2 * n for n in range(120)]
    requests.clear()
    assert results(jobs * 2) == [2 * n for n in range(120)] * 2
    assert requests == {pb.WatchRequest: 3}


async def test_gathered_submits_share_requests_but_not_errors(shadowq, requests):
    await double.asubmit(0)
    requests.clear()
    await asyncio.gather(*map(double.asubmit, range(200)))
    assert requests == {pb.SubmitRequest: 2}
    calls = [double.using(priority=9 if n == 103 else 3).asubmit(n) for n in range(105)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert str(outcomes.pop(103)).startswith("INVALID_ARGUMENT: tasks[0]")
    assert len({job.id for job in outcomes}) + 201 == len(shadowq.messages("bulk")) == 305


async def test_gathered_submits_in_doubt_are_not_sent_again(shadowq, around_sends):
    async def lose_an_answer(bodies, send):
        sent = await send()
        if len(bodies) < 10:
            raise QueueUnavailableError("the outcome is unknown")
        return sent

    await double.asubmit(0)
    around_sends(lose_an_answer)
    hasty = double.using(client=BlockingClient(patience_s=0))
    outcomes = await asyncio.gather(*map(hasty.asubmit, range(15)), return_exceptions=True)
    assert [isinstance(one, ClientError) for one in outcomes] == [False] * 10 + [True] * 5
    assert len(shadowq.messages("bulk")) == 16


async def test_each_gathered_result_has_its_own_end():
    late, given_up = double.using(delay=3600).submit(1), double.using(delay=3600).submit(2)
    good, bad = double.submit(3), double.submit(-1)
    await app.drain()
    jobs = late, given_up, good, bad, double.job("no name")
    waits = [asyncio.create_task(job.aresult()) for job in jobs]
    assert await waits[2] == 6
    waits[1].cancel()
    assert not waits[0].done()
    await late.acancel()
    outcomes = await asyncio.gather(*waits, return_exceptions=True)
    assert list(map(type, outcomes)) == [TaskFailed, asyncio.CancelledError, int, TaskFailed, ClientError]


async def test_a_name_may_be_another_task_s_id():
    first, other = double.using(group="a").submit(1), double.using(group="b").submit(2)
    double.using(name=first.id).submit(3)
    await app.drain()
    assert results([first, other, double.job(first.id)]) == [2, 4, 6]


async def test_an_error_in_doubt_is_not_hidden_by_another_part_s(client, monkeypatch):
    """Otherwise its tasks would seem not to be stored, and be submitted again."""
    barrier = asyncio.Barrier(2)

    async def fail(queue, tasks, places, *_):
        error = ClientError("UNAVAILABLE" if places[0] else "NOT_FOUND", "")
        error._in_doubt = True  # as after a failover
        await barrier.wait()
        await asyncio.sleep(0.01 * bool(places[0]))
        raise error

    monkeypatch.setattr(client, "_submit_part", fail)
    with pytest.raises(ClientError, match=r"^UNAVAILABLE"):
        await client.submit_many("q", map(NewTask, range(200)))


async def test_an_error_in_doubt_is_not_hidden_by_another_batch_s(client, around_sends):
    async def fail(bodies, send):
        if "0" in bodies:
            raise NoSuchQueueError("q")
        await send()
        raise RuntimeError("after it was stored")

    around_sends(fail)
    with pytest.raises(ClientError, match=r"^INTERNAL"):
        await client.submit_many("q", map(NewTask, range(20)))


@pytest.mark.parametrize(
    ("first_error", "codes"),
    [
        (ThrottledError("slow down", "", 0), ["", "INVALID_ARGUMENT", ""]),
        (QueueUnavailableError("no quorum"), ["UNAVAILABLE"] * 3),
    ],
)
async def test_a_retry_gives_no_gathered_submit_the_refusal_of_another(shadowq, monkeypatch, first_error, codes):
    checked, errors = submitting._checked, [first_error]

    async def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return await checked(*arguments)

    await double.asubmit(0)
    monkeypatch.setattr(submitting, "_checked", fail_once)
    calls = [double.using(priority=priority).asubmit(1) for priority in (3, 9, 3)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert [getattr(one, "code", "") for one in outcomes] == codes
    assert len(shadowq.messages("bulk")) == 1 + codes.count("")


async def test_results_of_jobs_by_name_leave_streams_for_other_calls(requests, monkeypatch):
    """A connection has 1,000 streams, and a call that gets none times out."""
    monkeypatch.setattr("shadowq.worker.client.WAITS_BY_NAME_MAX", 3)
    named = [double.using(group=f"g{n // 6}", name=f"n{n}") for n in range(12)]
    submit_many(one.prepare(n) for n, one in enumerate(named))
    jobs = [one.job(f"n{n}") for n, one in enumerate(named)]
    requests.clear()
    waiting = asyncio.create_task(asyncio.to_thread(results, jobs, 30))
    await asyncio.wait([waiting], timeout=0.2)
    streams = requests[pb.WatchRequest]
    await app.drain()
    assert await waiting == [2 * n for n in range(12)]
    assert streams <= 3


async def test_waits_for_names_of_one_group_share_a_stream(client, requests):
    await client.submit_many("q", [NewTask(n, name=f"n{n}") for n in range(5)])
    for n in range(5):
        await client.cancel("q", f"n{n}")
    statuses = await asyncio.gather(*(client.wait("q", f"n{n}") for n in range(5)))
    assert ([one.task for one in statuses], requests[pb.WatchRequest]) == ([f"n{n}" for n in range(5)], 1)


def test_only_prepared_calls_are_submitted_together():
    with pytest.raises(TypeError, match=r"prepare\(...\), not NewTask"):
        submit_many([double.prepare(1), NewTask("x")])
