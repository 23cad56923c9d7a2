"""Cron expressions in every time zone, beside a model that reads the clocks every quarter of an hour."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise, takewhile
from zoneinfo import ZoneInfo, available_timezones

import pytest

from distribution_manager.core.queue_config import cron
from distribution_manager.core.queue_config.cron import DAY_S, runs_after

QUARTER_S = 900
QUARTER = timedelta(seconds=QUARTER_S)
HOURS = range(24)


def unix_s(*parts: int) -> int:
    return int(datetime(*parts, tzinfo=UTC).timestamp())


def wall(zone: ZoneInfo, time_s: int) -> datetime:
    return datetime.fromtimestamp(time_s, zone).replace(tzinfo=None)


def nights() -> dict[tuple, tuple[ZoneInfo, int]]:
    """One zone, and the day before, for each different change of clocks in 2027. Samoa once skipped a whole day."""
    found = {}
    years = [(name, 2027) for name in sorted(available_timezones())] + [("Pacific/Apia", 2011)]
    for name, year in years:
        zone, days = ZoneInfo(name), range(unix_s(year, 1, 1), unix_s(year + 1, 1, 2), DAY_S)
        for day_s, next_s in pairwise(days):
            if wall(zone, next_s) - wall(zone, day_s) != timedelta(days=1):
                shown = tuple(wall(zone, one).time() for one in range(day_s, next_s + 1, QUARTER_S))
                found.setdefault(shown, (zone, day_s - DAY_S))
    return found


def model(zone: ZoneInfo, start_s: int, end_s: int, minutes: set[int], hours: set[int], *, fixed: bool) -> list[int]:
    runs, latest = [], wall(zone, start_s)
    for time_s in range(start_s + QUARTER_S, end_s, QUARTER_S):
        shown = wall(zone, time_s)
        new = [latest + QUARTER * step for step in range(1, (shown - latest) // QUARTER + 1)]
        latest = max(latest, shown)
        if any(one.minute in minutes and one.hour in hours for one in (new if fixed else [shown])):
            runs.append(time_s)
    return runs


@pytest.mark.slow
def test_every_zone_on_the_nights_when_its_clocks_change() -> None:
    cases = [(f"{minute} {hour}", {minute}, {hour}, True) for hour in (23, 0, 1, 2, 3) for minute in (0, 45)]
    cases += [
        ("0,30 0-4", {0, 30}, set(range(5)), True),
        ("45 *", {45}, set(HOURS), False),
        ("0 */2", {0}, set(HOURS[::2]), False),
        ("*/15 0,2,3", {0, 15, 30, 45}, {0, 2, 3}, False),
    ]
    changes = nights().values()
    assert len(changes) > 30
    for zone, start_s in changes:
        end_s = start_s + 4 * DAY_S
        for fields, minutes, hours, fixed in cases:
            expected = model(zone, start_s, end_s, minutes, hours, fixed=fixed)
            for expression in (f"{fields} * * *", f"0 {fields} * * *"):
                runs = takewhile(end_s.__gt__, runs_after(expression, zone, start_s))
                assert list(runs) == expected, (zone, expression)
            for after_s in range(start_s + DAY_S, start_s + 2 * DAY_S, 3 * QUARTER_S):  # as a new owner begins
                following = next(one for one in expected if one > after_s)
                assert next(runs_after(expression, zone, after_s)) == following, (zone, expression, after_s)


def test_a_rare_time_in_a_repeated_hour_runs_once() -> None:
    runs = runs_after("0 45 3 1-7 4 */7", ZoneInfo("Pacific/Chatham"), unix_s(2027, 1, 1))
    assert list(islice(runs, 2)) == [unix_s(2027, 4, 3, 15, 0), unix_s(2028, 4, 1, 15, 0)]


@pytest.mark.parametrize("expression", ["* * 2 8-14 3 */7", "0 0 */31 * MON#5"])
def test_the_search_for_a_time_that_never_comes_ends(expression: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps, wall_after = [], cron._wall_after
    monkeypatch.setattr(cron, "_wall_after", lambda *arguments: steps.append(1) or wall_after(*arguments))
    assert list(runs_after(expression, ZoneInfo("America/New_York"), unix_s(2027, 1, 1))) == []
    assert len(steps) <= 5 * cron.YEARS_MAX


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        (" @Daily ", "0 0 * * *"),
        ("@weekly", "0 0 * * SUN"),
        ("15 6 1 * ?", "15 6 1 * *"),
        ("15 6 ? * 1", "15 6 * * MON"),
        ("0 12 * * ? *", "0 12 * * *"),
        ("0 12 ? * MON#2 *", "0 12 * * MON#2"),
        ("0 15 10 ? * MON-FRI", "15 10 * * 1-5"),
        ("0 15 10 L * ? *", "15 10 L * *"),
        ("0 15 10 ? * FRIL", "15 10 * * 5L"),
        ("0 12 ? * sat-sun *", "0 12 * * 6,0"),
        ("0 12 * * WED,FRI-SUN", "0 12 * * 3,5,6,0"),
    ],
)
def test_other_systems_forms_mean_the_same(written: str, plain: str) -> None:
    found, expected = (list(islice(runs_after(one, UTC, unix_s(2027, 1, 1)), 9)) for one in (written, plain))
    assert found == expected


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ("@reboot", "@daily"),
        ("", "not 0"),
        ("0 12 * * ? 2027", "year"),
        ("0 0 12 ? * 2", "Sunday for Quartz"),
        ("0 12 ? * 2-6 *", "Sunday for Quartz"),
        ("cron(0 12 * * ? *)", "without EventBridge's cron"),
        ("? 12 * * *", "Bad minute"),
    ],
)
def test_a_refusal_names_the_cause(written: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        next(runs_after(written, UTC, 0))
