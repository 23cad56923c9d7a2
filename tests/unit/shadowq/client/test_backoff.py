"""The pauses between retries."""

from itertools import islice

import pytest

from shadowq.client.backoff import Backoff, pause_after, pauses


@pytest.mark.parametrize(("chance", "wanted"), [(0, [1, 2, 4, 5, 5]), (1, [2, 4, 8, 10, 10])])
def test_a_pause_doubles_up_to_the_longest_and_jitter_takes_up_to_half(chance: float, wanted: list[float]) -> None:
    assert [pause_after(Backoff(2, 10), failures, chance) for failures in (1, 2, 3, 4, 10**6)] == wanted


def test_each_pause_has_its_own_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("random.random", [1, 0, 0.5].pop)
    assert list(islice(pauses(Backoff(2, 10)), 3)) == [1.5, 2, 8]
