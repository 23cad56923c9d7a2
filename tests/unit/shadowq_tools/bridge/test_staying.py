"""What a route leaves in its source, and how it holds that. One poller runs on virtual time."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest

from shadowq.protocol.commands import shard_key
from shadowq.protocol.moves import Move, consent_in
from shadowq.protocol.receipt_handles import encode_handle
from shadowq.protocol.tasks import Loan
from shadowq.protocol.transfers import STORED, Attribute, Message, Outcome
from shadowq_tools.bridge.sqs import held_messages, route, task_rules
from shadowq_tools.bridge.sqs.endpoint import CredentialsError
from shadowq_tools.bridge.sqs.ends import EndError
from shadowq_tools.bridge.sqs.memory_budget import Budget

NOW_UNIX_MS = 1_800_000_000_000


class World:
    """Both ends of a route, its clock and its stop event. The route's other threads work while its poller waits."""

    name = "q"
    next_batch = list

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s, self.visible_s = 0.0, dict.fromkeys(map(str, range(30)), 0.0)
        self.receives, self.arrived = Counter[str](), list[str]()
        self.verdict, self.is_counted, self.may_renew, self.expiring = "failed", True, True, ""
        for module in (held_messages, route):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now_s, time=lambda: 0))

    def run(self, parked_bytes_max: int = 1_000) -> None:
        """All faults end after 300 s."""
        rules = route.Rules(30, pollers=1, parking=Budget(parked_bytes_max))
        self.route = route.Route(self, [self], ("in", "virtual", "q"), rules, self)
        self.route._targets[0].answers = True
        self.route._run_poller(0)

    def is_set(self) -> bool:
        return self.now_s > 400

    def wait(self, seconds: float) -> bool:
        if self.is_set():
            return True
        self.now_s += seconds
        self.visible_s.pop(self.expiring, None)
        with suppress(EndError):
            self.route._leases.renew()
        if self.now_s > 300:
            for lease in self.route._leases.to_retry():
                self.route._deliver(lease)
        return self.is_set()

    def receive(self, visibility_s: int, wait_s: int) -> list[Message]:
        ids = [one for one, visible_s in self.visible_s.items() if visible_s <= self.now_s][:10]
        self.visible_s |= dict.fromkeys(ids, self.now_s + visibility_s)
        self.receives.update(ids)
        self.wait(0 if ids else wait_s)
        return [Message(one, one, one, is_counted=self.is_counted) for one in ids]

    def send(self, _source: str, batch: list[Message]) -> list[Outcome]:
        if self.now_s <= 300:
            return [Outcome(self.verdict, "no")] * len(batch)
        self.arrived += (message.body for message in batch)
        return [STORED] * len(batch)

    def delete(self, receipts: list[str]) -> None:
        for receipt in receipts:
            del self.visible_s[receipt]

    def change_visibility(self, receipts: list[str], visibility_s: int) -> list[str]:
        if not self.may_renew and self.now_s <= 300:
            raise CredentialsError
        self.visible_s |= dict.fromkeys(self.visible_s.keys() & receipts, self.now_s + visibility_s)
        return [receipt for receipt in receipts if receipt not in self.visible_s]


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


@pytest.mark.parametrize("verdict", ["failed", "refused", "busy"])
@pytest.mark.parametrize("expiring", ["", "3"])
def test_an_outage_costs_no_further_receive(world: World, verdict: str, expiring: str) -> None:
    world.verdict, world.expiring = verdict, expiring
    world.run()
    assert set(world.receives.values()) == {1}
    assert sorted(world.arrived) == sorted(set(map(str, range(30))) - {expiring})


@pytest.mark.parametrize("verdict", ["failed", "refused"])
def test_uncounted_messages_are_left_to_other_consumers(world: World, verdict: str) -> None:
    world.verdict, world.is_counted = verdict, False
    world.run()
    assert world.receives["0"] > 1
    assert len(set(world.arrived)) == len(world.arrived) == 30


def test_a_route_that_may_not_renew_stops_receiving(world: World) -> None:
    world.may_renew = False
    world.run()
    assert (world.receives.total(), len(world.arrived)) == (40, 30)


def test_refused_messages_are_bounded_and_released_at_the_end(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_messages, "PARKED_MESSAGES_MAX", 20)
    world.verdict = "refused"
    world.run(parked_bytes_max=0)
    assert (world.receives.total(), world.arrived) == (20, [])
    assert max(world.visible_s.values()) > world.now_s
    world.route._retry_parked()
    assert max(world.visible_s.values()) == world.now_s


def task(
    options: dict[str, str], loan: Loan = Loan.LENT, receipt: str = encode_handle(shard_key(1, 0), 1, 1)
) -> Message:
    return Message("id", receipt, "x", [Attribute(name, "String", text) for name, text in options.items()], loan=loan)


@pytest.mark.parametrize(
    ("message", "stays"),
    [
        (task({}, Loan.AWAITED), True),
        (task({"ShadowQ.Reply-To": "q"}, Loan.NONE), True),
        (task({"shadowq.reply-to": "q"}, Loan.NONE, "of SQS"), False),
        (task({"shadowq.after": "a"}), False),
        (task({"shadowq.after": "a"}, Loan.NONE), True),
        (task({"shadowq.after": "a", "function": "f"}), True),
    ],
)
def test_which_tasks_stay(message: Message, stays: bool) -> None:
    assert bool(task_rules.reason_to_stay(message)) == stays


@pytest.mark.parametrize(
    ("option", "text", "applies_again", "may_drop"),
    [
        ("after", "a", False, True),
        ("delay-seconds", "9", False, False),
        ("Unique-Key", "k", False, False),
        ("expires-at", "2020-01-01T00:00:00Z", False, True),
        ("expires-at", "1900000000", True, False),
        ("expires-at", "never", True, False),
        ("priority", "5", True, False),
    ],
)
def test_an_option_applies_once(option: str, text: str, applies_again: bool, may_drop: bool) -> None:
    options = {f"shadowq.{option}": text}
    assert task_rules.for_target(Move.BRIDGE, task(options), NOW_UNIX_MS) == task(
        options if applies_again else {f"shadowq-{option}": text}
    )
    of_sqs = task(options, Loan.NONE, "of SQS")
    assert task_rules.for_target(Move.BRIDGE, of_sqs, NOW_UNIX_MS) == of_sqs
    assert bool(task_rules.reason_for_drop(of_sqs, NOW_UNIX_MS)) == may_drop


@pytest.mark.parametrize("move", [Move.BRIDGE, Move.MIGRATE])
def test_a_task_with_a_unique_key_leaves_only_with_consent(move: Move) -> None:
    unique = task({"shadowq.unique-key": "k"})
    assert "--without unique-key" in task_rules.reason_to_stay(unique, move)
    assert not task_rules.reason_to_stay(unique, move, consent_in("unique-key", move))
    assert not task_rules.reason_to_stay(task({"shadowq.unique-key": "shadowq.any-shard:1"}), move)
    assert not task_rules.reason_to_stay(task({"shadowq.unique-key": "k"}, Loan.NONE, "of SQS"), move)


def test_a_bridge_leaves_a_task_with_a_unique_key_and_logs_the_consent(world: World, caplog) -> None:
    keyed, receive = task({"shadowq.unique-key": "k"}), world.receive
    world.receive = lambda *given: [keyed if one.body == "3" else one for one in receive(*given)]
    world.now_s = 301
    world.run()
    assert (len(world.arrived), list(world.visible_s)) == (29, ["3"])
    assert "unique key (to move it anyway, add --without unique-key)" in caplog.text


def test_progress_replaces_the_first_progress() -> None:
    moved = task_rules.for_target(
        Move.MIGRATE, task({"shadowq.first-progress": "0", "shadowq.progress": "7"}), NOW_UNIX_MS
    )
    assert [one.text for one in moved.attributes] == ["7", "7"]
