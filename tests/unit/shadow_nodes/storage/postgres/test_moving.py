"""A store moves into PostgreSQL and back, also when the move is interrupted."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace

import msgspec
import pytest

from shadow_nodes.config import NodeSettings
from shadow_nodes.core.store_interface import Checkpoint, RowChanges, ShardWrite
from shadow_nodes.storage import copying
from shadow_nodes.storage.data_directory import has_store
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.postgres.mark import MARK_FILE
from shadow_nodes.store_choice import move_store, open_store
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.node_messages import Position, Token
from tests.unit.shadow_nodes.storage.postgres.site import NAME, Site
from tests.unit.shadow_nodes.storage.stored import SHARDS, contents, write_some

pytestmark = pytest.mark.usefixtures("no_housekeeping")

BACK_UP = "ALTER SCHEMA shadowq RENAME TO backup"
RESTORE = "DROP SCHEMA shadowq CASCADE; ALTER SCHEMA backup RENAME TO shadowq"


class Node:
    """It begins with an embedded store."""

    def __init__(self, site: Site) -> None:
        self.embedded = NodeSettings(region="r", data=site.path_dir, cluster=NAME.cluster, node=NAME.node)
        self.postgres = replace(self.embedded, store=site.location.url, store_password_file=site.location.password_file)
        site.path_dir.mkdir()
        with closing(open_store(self.embedded)[0]) as store:
            for round_ in range(9):
                write_some(store, round_)
            outcomes = [(seq, msgspec.msgpack.encode([(seq, [])])) for seq in (23, 25)]
            store.write([ShardWrite(SHARDS[0], checkpoint=Checkpoint(Position(2, 25, 0), RowChanges(), outcomes))])
            store.write([ShardWrite("tombstone/0", promised=Token(7, 7), retired=True)])

    def move(self, way: str) -> None:
        move_store(replace(self.postgres, move_store=way))

    def stores(self) -> dict[str, object]:
        """All that is in each store on which the node would start."""
        found: dict[str, object] = {}
        for settings in (self.embedded, self.postgres):
            with suppress(ConfigError), closing(open_store(settings)[0]) as store:
                found[type(store).__name__] = store.identity, contents(store), store.read_outcomes(SHARDS[0], 0, 99)
        return found


def test_there_and_back(site: Site) -> None:
    node = Node(site)
    everything = node.stores()["LogStore"]
    node.move("to-postgresql")
    assert node.stores() == {"PostgresStore": everything}
    node.move("to-embedded")
    assert node.stores() == {"LogStore": everything}
    site.path_dir /= "another machine"
    with pytest.raises(ConfigError, match="is moved out"):
        site.open()


@pytest.mark.parametrize("has_mark", [True, False])
def test_no_move_chooses_between_two_stores(site: Site, has_mark: bool) -> None:
    """With the mark: release 0.1 has run, and ignored it. Without: a new data directory, and store was forgotten."""
    node = Node(site)
    node.move("to-postgresql")
    if not has_mark:
        (site.path_dir / MARK_FILE).unlink()
    with closing(LogStore(site.path_dir)) as store:
        write_some(store, 0)
    for way in ("to-embedded", "to-postgresql"):
        with pytest.raises(ConfigError, match="has two stores"):
            node.move(way)
    with pytest.raises(ConfigError, match="has two stores"):
        site.open()
    assert has_store(site.path_dir)


def test_half_a_copy_is_never_used(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the move, the database goes back to the middle of it: a standby had fallen behind."""
    node = Node(site)
    with monkeypatch.context() as patch:
        patch.setattr(copying, "_log", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            node.move("to-postgresql")
    site.sql(BACK_UP)
    node.move("to-postgresql")
    site.sql(RESTORE)
    for way in ("to-postgresql", "to-embedded"):
        with pytest.raises(ConfigError, match="unfinished copy"):
            node.move(way)
    assert node.stores() == {}


def test_a_backup_from_an_earlier_stay_in_postgresql_has_no_vote(site: Site) -> None:
    node = Node(site)
    node.move("to-postgresql")
    site.sql("UPDATE shadowq.store SET writes = writes + 1000")
    node.move("to-embedded")
    site.sql(f"UPDATE shadowq.store SET phase = 'in use', writes = writes - 2; {BACK_UP}")  # as before that move
    node.move("to-postgresql")
    with closing(site.open()) as store:
        store.write([ShardWrite(SHARDS[0], promised=Token(99, 1))])
    site.sql(RESTORE)
    assert site.open().identity.incarnation != store.identity.incarnation


def ends_at(step: int, action: Callable[[str], None], way: str) -> bool:
    """Runs the action in a child, which ends without any cleanup before that fsync. False if it had fewer."""
    if (pid := os.fork()) == 0:
        calls = itertools.count()
        os.fsync = lambda _: os._exit(9) if next(calls) == step else None
        try:
            action(way)
            os._exit(0)
        finally:
            os._exit(1)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert status in {0, 9}
    return status == 9


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_move_that_crashes_at_any_step_is_finished_by_the_same_command(site: Site) -> None:
    node = Node(site)
    everything = node.stores()["LogStore"]
    for step in itertools.count():
        crashed = False
        for way, kind in (("to-postgresql", "PostgresStore"), ("to-embedded", "LogStore")):
            crashed |= ends_at(step, node.move, way)
            assert list(node.stores().values()) in ([], [everything])
            node.move(way)
            assert node.stores() == {kind: everything}
        if not crashed:
            break
    assert step > 5
