"""Scripted races of an outbox's lanes, which are too narrow for random seeds."""

from __future__ import annotations

from shadowq.protocol.commands import NO_END, Settle, decode_entry
from shadowq.protocol.node_messages import Append, Ask
from tests.simulation.bounds import bounds
from tests.unit.distribution_manager.core.test_dead_letter_targets import Site


def test_a_queue_that_comes_back_gets_nothing_past_messages_whose_new_target_is_not_committed() -> None:
    """The next owner would send them there, too, and the queue would take them for repeats."""
    with bounds({"copies_per_delivery": 1}):
        site = Site(fifo=True)
        world = site.world
        site.fail("first")
        site.fail("second")
        site.create("new")
        owner = world.record.owner.manager

        def loses_settles(source: str, _: str, message: object) -> bool:
            entries = message.entries if isinstance(message, Append) and source == owner else []
            settles = any(type(one.command) is Settle for entry in entries for one in decode_entry(entry).operations)
            reads_on = isinstance(message, Ask) and 0 < (message.lanes_after or {}).get("gone.fifo", 0) < NO_END
            if (settles or reads_on) and "gone" not in site.shards:
                site.create("gone")
            return settles

        world.loses = loses_settles
        site.set_policy("new")
        site.held()
        world.crash(owner)
        world.run(10_000)
        assert site.held() == {"gone": ["first", "second"]}
