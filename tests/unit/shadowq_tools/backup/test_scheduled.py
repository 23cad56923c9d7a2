"""Rounds of scheduled backups on a real directory, with a made-up cluster, clock and etcdctl."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from distribution_manager.admin.backup_messages import Access, Catalog
from distribution_manager.core.etcd.records import OperatorRecord
from shadowq.admin import routes
from shadowq.admin.route import Request
from shadowq.client.admin import ClusterError
from shadowq.protocol import versions
from shadowq.protocol.commands import encode
from shadowq_tools.backup import check_and_prune, etcd_snapshots, scheduled, targets
from shadowq_tools.backup.check_and_prune import Keep
from shadowq_tools.backup.errors import BackupError, LockedError
from shadowq_tools.backup.lock import Lock
from shadowq_tools.backup.manifest import Manifest
from shadowq_tools.backup.succession import still_valid
from shadowq_tools.backup.work import Work
from shadowq_tools.cli import main
from tests.backups import Place

MINUTE_S, DAY_S = 60, 86_400


class Site:
    """It stands for the managers, too. ``record`` None: they are of a release without it."""

    def __init__(self, folder: Path) -> None:
        self.place, self.now_s = Place(folder), 1_800_000_000
        self.record: dict[str, Any] | None = {}
        self.lost: list[dict[str, str]] = []
        self.etcd_is_up = True
        self.access = Access()

    def call(self, request: Request[Any]) -> Any:
        if request.route is routes.BACKUP_CATALOG:
            return encode(Catalog(self.now_s * 1000, versions.NEWEST, [], self.access, [], [], ["store"]))
        if request.route is routes.STORAGE:
            return {"nodes": [{"lost": self.lost}]}
        if self.record is None:
            raise ClusterError("it does not know this command")
        self.record |= json.loads(request.body or "{}")
        return dict(self.record)

    def download(self, url: str):
        if not self.etcd_is_up:
            raise BackupError("no member answers")
        yield from (b"etcd ", b"at ", b"%d" % self.now_s)

    def round(self, after_s: int = 15 * MINUTE_S) -> scheduled.ScheduledRun:
        self.now_s += after_s
        done = scheduled.ScheduledRun(self, Work(), 900_000, Keep(2, 2), ["url"])
        done.run(lambda: self.place.repository)
        return done

    @property
    def numbers(self) -> list[int]:
        return self.place.repository.numbers()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path)
    for module in (scheduled, etcd_snapshots):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: site.now_s))
    monkeypatch.setattr(etcd_snapshots, "_download", site.download)
    return site


@pytest.mark.parametrize("record", [{}, None], ids=["current", "earlier release"])
def test_a_timer_of_five_minutes_gives_a_backup_every_fifteen(site: Site, record: dict[str, Any] | None) -> None:
    site.record = record
    rounds = [site.round(5 * MINUTE_S - 10) for _ in range(7)]
    assert [one.notes[0].startswith("made") for one in rounds] == [True, False, False] * 2 + [True]
    assert not any(one.errors or one.warnings for one in rounds)
    assert site.numbers == [2, 3]


def test_times_in_the_future_stop_nothing(site: Site) -> None:
    site.round(100 * DAY_S)
    assert len(site.round(-100 * DAY_S).notes) == 4
    assert len(site.round().notes) == 2


def test_a_round_that_gives_way_leaves_the_reported_problem(site: Site) -> None:
    site.etcd_is_up = False
    done = site.round()
    assert (done.errors, done.notes[-1]) == (["no member answers"], "checked the repository")
    assert site.record["good_ms"] == site.now_s * 1000
    site.etcd_is_up = True
    site.round(MINUTE_S)
    with Lock(site.place.repository.target):
        done = site.round()
    assert (done.errors, site.numbers) == ([], [1])
    assert site.record["problem"].endswith(": no member answers")
    site.round()
    assert site.record["problem"] == ""


def test_a_lock_later_in_the_round_is_no_error(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def prune(*_: object) -> None:
        raise LockedError("another command is writing")

    monkeypatch.setattr(check_and_prune, "prune", prune)
    done = site.round()
    assert (done.errors, done.warnings, len(done.notes)) == ([], [], 4)


def test_after_lost_messages_nothing_is_pruned_and_no_backup_is_good(site: Site) -> None:
    site.round()
    good_ms, site.lost = site.now_s * 1000, [{"queue": "orders"}]
    for _ in range(3):
        assert "has lost messages" in site.round().warnings[0]
    assert (site.numbers, site.record["good_ms"]) == ([1, 2, 3, 4], good_ms)


def test_access_that_went_with_etcd_is_carried_over_but_revoked_access_is_not(site: Site) -> None:
    def saved() -> set[str]:
        return set(next(site.place.repository.newest_first()).access.operators)

    site.round()
    snapshot = dict(site.record)
    site.access = Access(operators=dict.fromkeys(("ann", "bob"), OperatorRecord("look", "0" * 64)))
    site.round()
    del site.access.operators["bob"]
    for site.record in ({}, snapshot, snapshot):
        assert "lacks 1 of the access keys and operators" in site.round().warnings[0]
        assert saved() == {"ann", "bob"}
    site.record["restored_ms"] = site.now_s * 1000
    assert (site.round().warnings, saved()) == ([], {"ann"})


def test_before_version_6_a_missing_credential_counts_as_revoked_unless_etcd_has_forgotten() -> None:
    ann = Access(operators={"ann": OperatorRecord("look", "0" * 64)})
    backup = Manifest(5, "0.5.0", 1, 1000, "cut", [], {}, ann, [])
    catalog = Catalog(3000, versions.OLDEST_PEER, [], Access(), [], [])
    assert still_valid(backup, [], catalog, {}, set()) == ann.credentials()
    assert still_valid(backup, [], catalog, {"good_ms": 1000}, set()) == {}
    assert still_valid(backup, [replace(backup, number=2, access=Access())], catalog, {}, set()) == {}


def test_nothing_is_written_under_a_mount_point(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "FSTAB", "MOUNTS":
        monkeypatch.setattr(targets, name, tmp_path / name)
        (tmp_path / name).write_text("# a comment\n/dev/sda / ext4\n")
    (tmp_path / "FSTAB").write_text(line := f"server:/saved {tmp_path.resolve()}/ nfs nofail 0 0\n")
    assert "is not mounted" in site.round().errors[0] in site.record["problem"]
    assert not site.place.path.exists()
    (tmp_path / "MOUNTS").write_text(line)
    assert site.round().errors == []


def test_a_host_that_lacks_the_last_backup_says_so(site: Site) -> None:
    site.round()
    site.round()
    (site.place.path / "backups/00000002").unlink()
    assert "do not see the same storage" in site.round().errors[0]


def test_a_host_that_cannot_write_says_so(site: Site) -> None:
    site.place.path.write_text("not a directory")
    assert site.round().errors[0] in site.record["problem"]


def test_the_newest_snapshots_stay_and_leftovers_go(site: Site, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    site.place.repository.write("etcd/5/0", b"interrupted")
    for _ in range(6):
        site.round(DAY_S // 2)
    days_s = [site.now_s - 3 * DAY_S // 2, site.now_s - DAY_S // 2]
    assert {name.split("/")[1] for name in site.place.repository.target.find("etcd/")} == {f"{s}000" for s in days_s}
    command = ["backup", "etcd-snapshot", *site.place.options]
    between = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(days_s[1]))
    for more, unix_s in (([], days_s[1]), (["--before", between], days_s[0])):
        assert main([*command, *more]) == 0
        assert capsysbinary.readouterr().out == b"etcd at %d" % unix_s
    assert main([*command, "--before", "2020-01-01"]) == 1


def test_a_terminal_gets_no_snapshot(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.round()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["backup", "etcd-snapshot", *site.place.options]) == 1


def test_damage_is_reported_until_a_check_is_clean(site: Site) -> None:
    site.round()
    site.round(6 * DAY_S)
    piece = site.place.path / f"etcd/{site.now_s}000/1"
    intact = piece.read_bytes()
    piece.write_bytes(intact[::-1])
    assert "is damaged" in site.place.backup("check", status=1)
    assert site.round().warnings == []
    assert "is damaged" in site.round(DAY_S).warnings[0]
    piece.write_bytes(intact)
    assert site.round().warnings[0] in site.record["problem"]
    assert (site.round(DAY_S).warnings, site.record["problem"]) == ([], "")


def test_a_damaged_newest_backup_is_replaced_at_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check_and_prune, "check", lambda *_: {1: "a chunk is damaged"})
    done = site.round()
    assert done.notes[-2].startswith("made full backup 2")
    assert "a chunk is damaged" in done.warnings[0]


def test_backups_go_on_during_a_long_check_and_do_not_repeat_it(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    others = []

    def check(*_: object) -> None:
        others.append(site.round())
        raise BackupError("the network broke")

    with monkeypatch.context() as patch:
        patch.setattr(check_and_prune, "check", check)
        assert site.round().errors == ["the network broke"]
    assert [len(other.notes) for other in others] == [2]
    assert site.round().notes[-1] == "checked the repository"
