"""A cluster of three etcd members. The loss of one member must not lose changes or end watches."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from distribution_manager.coordination.etcd3_protobuf import etcd3, etcdrpc
from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.core.etcd.transactions import Put, Transaction
from tests.etcd_server import WAIT_S, EmbeddedEtcd
from tests.waiting import wait_for

if TYPE_CHECKING:
    from .conftest import Bench
else:
    Bench = Any

pytestmark = pytest.mark.slow


def is_leader(member: EmbeddedEtcd) -> bool:
    with etcd3.client(port=member.client_port) as client:
        status = client.maintenancestub.Status(etcdrpc.StatusRequest(), WAIT_S)
    return bool(status.leader == status.header.member_id)


def leader_of(members: list[EmbeddedEtcd]) -> EmbeddedEtcd:
    return wait_for(lambda: list(filter(is_leader, members)), WAIT_S, "an election")[0]


async def test_the_leader_is_killed_and_restarted(bench: Bench) -> None:
    members = await bench.three_members()
    leader = leader_of(members)
    others = [member for member in members if member is not leader]
    coordination = await bench.connect(*(member.endpoint for member in [leader, *others]))
    await bench.put(coordination, "before")
    follower = await bench.follow(coordination)
    leader.kill()
    await bench.put(coordination, "during")
    await follower.same_as(coordination)
    await leader.start()
    others[0].kill()
    await bench.put(coordination, "after")
    await follower.same_as(coordination)
    assert follower.snapshots == 1
    assert {"before", "during", "after"} == set(follower.known)


async def test_the_member_in_use_freezes(bench: Bench) -> None:
    members = await bench.three_members()
    used = next(member for member in members if not is_leader(member))
    others = [member for member in members if member is not used]
    coordination = await bench.connect(*(member.endpoint for member in [used, *others]))
    await bench.put(coordination, "before")
    follower = await bench.follow(coordination)
    used.freeze()
    sent = coordination.counts[used.endpoint]
    await bench.put(coordination, "during")
    assert coordination.counts[used.endpoint] <= sent + 1, "after one call's timeout, the next member is used"
    await follower.same_as(coordination)
    assert follower.snapshots == 1
    used.thaw()


@pytest.mark.usefixtures("no_pings")
@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_watch_leaves_a_frozen_leader_although_nobody_calls(bench: Bench, is_idle: bool) -> None:
    """Probes notice it; in an idle manager, the renewal of its lease does."""
    members = await bench.three_members()
    leader = leader_of(members)
    others = [member.endpoint for member in members if member is not leader]
    coordination = await bench.connect(leader.endpoint, *others, session_ttl_s=3 if is_idle else 600, call_timeout_s=1)
    coordination._probe._is_idle = lambda: is_idle
    writer = await bench.connect(*others)
    await bench.put(coordination, "before")
    follower = await bench.follow(coordination)
    leader.freeze()
    await bench.put(writer, "during")
    await follower.until(lambda: "during" in follower.known)
    leader.thaw()


@pytest.mark.long
async def test_transactions_that_wait_for_a_majority_send_nothing(bench: Bench) -> None:
    members = await bench.three_members()
    coordination = await bench.connect(*(member.endpoint for member in members), call_timeout_s=1)
    await bench.until(lambda: coordination.session)
    session = coordination.session
    for member in members[1:]:
        member.freeze()
    await bench.until(lambda: not coordination.healthy)
    calls, puts = coordination.counts["calls"], [Transaction([], [Put(str(number), b"")]) for number in range(100)]
    errors = await asyncio.gather(*map(coordination.transact, puts), return_exceptions=True)
    assert {type(error) for error in errors} == {CoordinationUnavailable}
    assert coordination.counts["calls"] - calls < len(puts) / 2, "only probes"
    members[1].thaw()
    await asyncio.gather(*(bench.put(coordination, str(number)) for number in range(len(puts))))
    assert coordination.session == session
    members[2].thaw()


async def test_without_a_majority_transactions_fail_and_watches_wait(bench: Bench) -> None:
    members = await bench.three_members()
    coordination = await bench.connect(*(member.endpoint for member in members))
    await bench.put(coordination, "before")
    follower = await bench.follow(coordination)
    for member in members[1:]:
        member.kill()
    await bench.until(lambda: not coordination.healthy)
    with bench.hasty(coordination), pytest.raises(CoordinationUnavailable):
        await coordination.transact(Transaction([], [Put("never", b"")]))
    for member in members[1:]:
        await member.start(wait=False)
    await bench.put(coordination, "after")
    await follower.same_as(coordination)
    assert set(follower.known) == {"before", "after"}
    assert follower.snapshots == 1


async def test_it_knows_which_members_serve(bench: Bench) -> None:
    """Without a quorum none does, not even the one that runs."""
    members = await bench.three_members()
    coordination = await bench.connect(*(member.endpoint for member in members))
    await bench.until_serving(coordination, True, True, True)
    members[1].kill()
    await bench.until_serving(coordination, True, False, True)
    members[2].kill()
    await bench.until_serving(coordination, False, False, False)
