"""Which pauses of nodes excuse timeouts that end late."""

from __future__ import annotations

import pytest

from shadowq.protocol.node_messages import LOG_START, NO_TOKEN, Fenced, Position
from tests.simulation.late_appends import Pause, unwitnessed_pauses

SHORT, LONG = (5, 9), (0, 9)


def answer(seq: int, leeway_ms: int | None = 0) -> Fenced:
    return Fenced("q/0", NO_TOKEN, "", Position(1, seq, 0), LOG_START, 0, 0, leeway_ms=leeway_ms)


@pytest.mark.parametrize(
    ("other", "waited", "excused"),
    [
        pytest.param(answer(2), {}, [], id="no pause"),
        pytest.param(answer(2), {"a": LONG}, [], id="the other is a witness"),
        pytest.param(answer(2), {"a": LONG, "b": SHORT}, [SHORT], id="both were paused"),
        pytest.param(answer(1), {"a": LONG}, [LONG], id="the other lacks an entry"),
        pytest.param(answer(2, None), {"a": LONG}, [LONG], id="the other has restarted"),
        pytest.param(answer(3, None), {"a": LONG}, [LONG], id="no witness at all"),
    ],
)
def test_only_time_without_a_witness_may_be_lost(other: Fenced, waited: dict[str, Pause], excused: list[Pause]) -> None:
    assert unwitnessed_pauses({"a": answer(2), "b": other}, waited) == excused
