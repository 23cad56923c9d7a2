"""No wake-up is lost: a consumer that has waited through random faults gets a message soon after its send.

Each manager has one consumer on a queue of its own, which nobody else uses. For more seeds than the tests have:
python -m tests.simulation.test_waiting FIRST LAST
"""

import sys

import pytest
from msgspec.structs import replace

from shadowq.protocol.limits import WAIT_MS_MAX
from tests.simulation.cases import further
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import SECOND
from tests.simulation.plan import make_plan
from tests.simulation.shards.backend import ShardsBackend
from tests.simulation.world import World

HEALED_US = 6 * SECOND
DELIVERY_US_MAX = 5 * SECOND
"""After the send's acknowledgement. Slow plans take seconds, but a lost wake-up takes up to a whole poll."""


class Sleeper(Client):
    abandoned_share = bundle_share = 0.0
    patience_min_us = 35 * SECOND
    batches = (1,)

    def __init__(self, world, manager):
        super().__init__(world, f"sleeper.{manager.name}")
        self.backend = ShardsBackend if world.plan.shards else self.backend
        self.manager, self.queue = manager, f"idle-{manager.name}"

    def _next(self):
        if self.held:
            self._delete(self.queue)
        elif not self.world.has_woken:
            self.receive(self.queue, 30_000, WAIT_MS_MAX, "")

    def _think(self):
        self.world.loop.later(SECOND // 10, self._next)

    def ask(self, op, work, ended, manager=None):
        super().ask(op, work, ended, None if op.kind == "send" else self.manager)


class Sleepers(World):
    def __init__(self, seed):
        plan = make_plan(seed)
        factor, attributes = plan.queues[0]["factor"], {"Shards": "2"} if plan.shards else {}
        idle = [{"name": f"idle-{name}", "factor": factor, "attributes": attributes} for name in plan.managers]
        self.applies = plan.tasks is None and plan.flows is None
        self.has_woken, self.delays_us = False, []
        super().__init__(replace(plan, queues=[*plan.queues, *idle]))

    def _start_clients(self, kind):
        self.names = [name for name in self.names if not name.startswith("idle-")]
        super()._start_clients(kind)
        self.sleepers = [Sleeper(self, manager) for manager in self.manager_list]
        for sleeper in self.sleepers:
            sleeper.start()

    def _drain(self):
        self.loop.run(self.loop.now_us + HEALED_US)
        for sleeper in self.sleepers:
            sender = Sleeper(self, sleeper.manager)
            sender.name, sender._think = f"waker.{sleeper.queue}", lambda: None
            sender._attempt_send(sleeper.queue, [replace(one, delay_ms=0) for one in sender._messages(False)], 0)
        self.loop.run(self.loop.now_us + 25 * SECOND)
        got_us = {got.body: op.completed_us for op in reversed(self.history.of("receive")) for got in op.got}
        for op in self.history.of("send"):
            if op.client.startswith("waker.") and op.status == "ok" and op.sent[0].message_id:
                self.delays_us.append(got_us.get(op.sent[0].body, self.loop.now_us) - op.completed_us)
        self.has_woken = True
        super()._drain()


def faults_of(world):
    report = world.run()
    return [*report.violations, *(("late", f"{us} us") for us in world.delays_us if us > DELIVERY_US_MAX)]


@pytest.mark.parametrize("seed", [1, 2, further(6)])
@pytest.mark.slow
def test_a_consumer_that_has_waited_through_faults_is_woken(seed):
    world = Sleepers(seed)
    assert world.applies
    assert faults_of(world) == []
    assert world.delays_us


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        if (run := Sleepers(number)).applies:
            print("seed", number, faults_of(run) or "passes", "with delays of", run.delays_us, "us", flush=True)
