"""``queues list`` asks for several pages at once, and loses no row by that."""

import json
import threading
from types import SimpleNamespace

import pytest

from shadowq.client.admin import CALLS_AT_ONCE_MAX
from shadowq_tools import cli
from shadowq_tools.cli.queues import managing

ROWS = 3


def page(names, request):
    start = ROWS * int(request.query["page"])
    rows = [{"name": name, "dead_letter_queue": None, "depth": 0} for name in names[start : start + ROWS]]
    return {"queues": rows, "matches": len(names)}


@pytest.fixture
def listed(monkeypatch, capsys):
    def run(call):
        monkeypatch.setattr(managing, "admin_client", lambda _: SimpleNamespace(call=call))
        assert cli.main(["queues", "list", "--json"]) == 0
        return [row["name"] for row in json.loads(capsys.readouterr().out)["queues"]]

    return run


@pytest.mark.parametrize("count", [0, 1, ROWS, 2 * CALLS_AT_ONCE_MAX * ROWS + 1])
def test_later_pages_are_read_together(listed, count):
    names, together = [f"q{number:03}" for number in range(count)], threading.Barrier(CALLS_AT_ONCE_MAX)

    def call(request):
        if int(request.query["page"]):
            together.wait(30)
        return page(names, request)

    assert listed(call) == names


def test_a_queue_that_is_created_meanwhile_hides_no_other(listed):
    names, is_created = [f"q{number}" for number in range(3 * ROWS)], threading.Event()

    def call(request):
        """The third page is read before the creation, and the second after it."""
        number = int(request.query["page"])
        assert number != 1 or is_created.wait(30)
        answer = page(["a"] * is_created.is_set() + names, request)
        if number == 2:
            is_created.set()
        return answer

    assert listed(call) == names
