import pytest

from distribution_manager.core.cluster.return_wait import ReturnWait


@pytest.mark.parametrize("offset", [-5_000, 0, 10**12])
def test_the_two_ways_are_told_apart_whatever_the_clocks_say(offset):
    wait = ReturnWait()
    for there, back in (0, 0), (30, 0), (0, 30), (10, 25):
        assert wait.measure(offset + there, there + back) == back


@pytest.mark.parametrize("step", [-5_000, 5_000])
def test_a_clocks_step_is_forgotten_once_the_link_is_idle(step):
    wait = ReturnWait()
    wait.measure(0, 0)
    assert 0 <= wait.measure(step + 10, 35) <= 35
    wait.measure(step, 0)
    assert wait.measure(step + 10, 35) == 25
