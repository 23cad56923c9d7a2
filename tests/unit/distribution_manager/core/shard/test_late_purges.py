"""An attempt of a purge that reaches a shard after a later one has barred it."""

import pytest

from shadowq.protocol.commands import Bars, Content, Purge, Refusal, Refused, Send
from tests.simulation.cluster.virtual_cluster import World

CALL = b"c" * 12


@pytest.mark.parametrize(("attempt", "result", "held"), [(1, Refused(Refusal.RETRIED), 1), (2, None, 0)])
def test_a_shard_that_has_opened_with_the_bar_refuses_it(attempt, result, held):
    world = World()
    world.ask(Bars([], [(CALL, 2)]))
    world.ask(Send([Content("later")]))
    assert world.ask(Purge(CALL, attempt))[1] == result
    assert world.ask(None)[2].held == held
