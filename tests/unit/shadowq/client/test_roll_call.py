"""Which managers a command asks."""

from __future__ import annotations

import io
import socket
import threading
from collections.abc import Iterator

import pytest

from shadowq.client import roll_call
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.client.roll_call import RollCall

SOUND = {"ready": True, "etcd": {"healthy": True}, "links": 5}
LONG_S = 600


@pytest.fixture
def thawed() -> Iterator[threading.Event]:
    event = threading.Event()
    yield event
    event.set()


def test_the_best_informed_manager_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roll_call, "GRACE_S", LONG_S)
    monkeypatch.setattr(roll_call, "GRACE_IN_DOUBT_S", LONG_S)
    healths = {
        "refuses": {},
        "cut off": SOUND | {"ready": False},
        "without etcd": SOUND | {"etcd": {"healthy": False}},
        "lacks a link": SOUND | {"links": 4},
        "sound": SOUND,
    }
    call = RollCall(list(healths), lambda url, _: healths[url], LONG_S, patient=False)
    assert [url for url, _ in call.answering(list(healths))] == list(reversed(healths))


def test_a_silent_manager_is_asked_only_once_it_answers(thawed: threading.Event) -> None:
    urls = ["frozen", "sound"]
    call = RollCall(urls, lambda url, _: SOUND if url == "sound" or thawed.wait() else None, LONG_S, patient=False)
    answering = call.answering(urls)
    assert next(answering)[0] == "sound"
    thawed.set()
    assert next(answering)[0] == "frozen"


def test_no_change_is_sent_to_a_silent_manager() -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        admin = AdminClient([f"http://127.0.0.1:{frozen.getsockname()[1]}"]).with_roll_call(0.2)
        with pytest.raises(ClusterError, match=r"no manager answers within 0\.2 s"):
            admin.drain("a")
        with pytest.raises(ClusterError, match="no manager answers"):
            list(admin.read_log("orders", {}))
        with frozen.accept()[0] as ping:
            assert ping.recv(100).startswith(b"GET /healthz")


@pytest.fixture
def pongs(monkeypatch: pytest.MonkeyPatch) -> dict[str, roll_call.Health]:
    """The managers that answer pings in time. All answer requests, and each request needs a new round."""
    healths = {"http://127.0.0.1:1": SOUND, "http://127.0.0.1:2": SOUND}
    monkeypatch.setattr(roll_call, "VALID_S", -LONG_S)
    monkeypatch.setattr(AdminClient, "_ping", lambda _, url, __: healths.get(url))
    monkeypatch.setattr(AdminClient, "_open", lambda *_: io.BytesIO(b'{"type": "end"}\n'))
    return healths


def test_no_request_goes_to_a_manager_before_the_last_release(pongs: dict[str, roll_call.Health]) -> None:
    pongs.update(dict.fromkeys(pongs, SOUND | {"version": "0.4.0.dev0"}))
    with pytest.raises(ClusterError, match=r"runs release 0\.4\.0\.dev0: .* upgrade through 0\.6\.0"):
        AdminClient(pongs).with_roll_call().upgrade_state()


def test_work_with_one_manager_outlasts_a_late_ping(pongs: dict[str, roll_call.Health]) -> None:
    admin = AdminClient(pongs).with_roll_call(0.1, patient=True)
    chosen = admin.each()["127.0.0.1:1"]
    assert chosen.upgrade_state()
    del pongs["http://127.0.0.1:1"]
    assert chosen.finish_upgrade()
    assert admin.silent() == ["127.0.0.1:1"]


def test_a_stream_tells_who_answers(pongs: dict[str, roll_call.Health]) -> None:
    told: list[roll_call.Health] = []
    list(AdminClient(pongs).with_roll_call(patient=True, on_answer=told.append).read_log("orders", {}))
    assert told == [SOUND]
