"""A round does the work of all connections in a row."""

from __future__ import annotations

import asyncio
from typing import Any

from distribution_manager.frontends.http.rounds import Round


async def test_a_failure_harms_no_other_connection_and_new_work_waits_for_the_next_round(caplog: Any) -> None:
    done: list[str] = []

    def work(whose: str, divisor: int) -> None:
        done.append(whose * (1 // divisor))
        if whose == "pipelines":
            rounds.add("later", 1)

    rounds = Round(asyncio.get_running_loop(), work)
    for whose, divisor in ("fails", 0), ("pipelines", 1), ("usual", 1):
        rounds.add(whose, divisor)
    await asyncio.sleep(0)
    assert done == ["pipelines", "usual"]
    assert "ZeroDivisionError" in caplog.text
    await asyncio.sleep(0)
    assert done[2:] == ["later"]
