"""How the managers' reports of saturation become the cluster's."""

from __future__ import annotations

from msgspec.structs import replace

from distribution_manager.admin.monitoring.saturation_report import ADVICE, BURST_MS_MAX
from shadowq.protocol.saturation import RESOURCES, Bottleneck, TopUser
from tests.saturations import BURST, OVERLOAD, rows


def test_reports_of_one_bottleneck_are_merged_and_overloads_come_first() -> None:
    link, disk = rows(BURST, OVERLOAD, replace(OVERLOAD, wait_ms=100, refused=1, users=(TopUser("", "orders", 1),)))
    assert (link["managers"], link["wait_ms"], link["refused"]) == (["m-b", "m-c"], 2_500, 1_201)
    assert link["users"][0] == {"key": "", "queue": "orders", "share": 0.625}
    assert (link["overloaded"], disk["overloaded"]) == (True, False)


def test_a_lasting_wait_is_an_overload_without_any_refusal() -> None:
    assert rows(replace(BURST, lasted_ms=BURST_MS_MAX + 1))[0]["overloaded"]


def test_every_resource_has_advice_even_a_later_release_s() -> None:
    assert set(ADVICE) == set(RESOURCES)
    (row,) = rows(replace(OVERLOAD, bottleneck=Bottleneck("tape", "n-a")))
    assert (row["name"], row["advice"]) == ("tape n-a", "Reduce the load, or add capacity. See docs/overload.md.")
