"""An application as type checkers see it. Each ignored error must be there."""
# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from datetime import date
from typing import assert_type

import shadowq

queue = shadowq.Worker().queue("q")


@queue.task()
def year_of(day: date) -> int:
    return day.year


@queue.task(attempts=2)
async def spell(number: int, *, width: int = 0) -> str:
    return str(number).zfill(width)


async def use(day: date) -> None:
    assert_type(year_of(day), int)
    assert_type(await spell(1), str)
    assert_type(year_of.submit(day), shadowq.Job[int])
    assert_type(spell.using(delay=5).submit(1, width=2).result(), str)
    assert_type(await (await spell.asubmit(1)).aresult(), str)
    assert_type(shadowq.results(shadowq.submit_many([year_of.prepare(day)])), list[int])
    assert_type(await shadowq.asubmit_many(map(spell.prepare, range(3))), list[shadowq.Job[str]])
    year_of.prepare("today")  # type: ignore[arg-type]
    year_of.submit("today")  # type: ignore[arg-type]
    spell.using(priority=5).submit(1, height=2)  # type: ignore[call-arg]
    spell.using(priority="high")  # type: ignore[arg-type]
    spell.submit(year_of.submit(day).output)
    year_of.submit(spell.submit(1).output)  # type: ignore[arg-type]
