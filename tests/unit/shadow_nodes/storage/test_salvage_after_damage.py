"""Messages that came after a log entry that is damaged everywhere are salvaged, and imported once and in order."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from shadow_nodes.core.store_interface import LogEntry, ShardWrite
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.commands import Accept, Command, Content, Entry, Operation, OutboxMessage, Send, Session, encode
from shadowq.protocol.ids import message_id
from shadowq_tools import cli
from shadowq_tools.cli.arguments import ATTENTION
from shadowq_tools.cli.recovery.recover_import import import_files
from tests.simulation.cluster.bit_rot import flip_entry
from tests.simulation.cluster.cluster import SHARD

DAY_MS = 86_400_000
DAMAGED = Send([Content("damaged")])


def dead_letters(*numbers: int) -> Accept:
    letters = [
        OutboxMessage(number, (9, number, 0), Content(f"dead {number}"), DAY_MS, "dead", "jobs", receives=3)
        for number in numbers
    ]
    return Accept("jobs/0", letters)


@pytest.fixture
def salvage(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    def salvaged(*commands: Command) -> list[dict]:
        with closing(LogStore(tmp_path / "node")) as store:
            for seq, command in enumerate(commands, 1):
                entry = Entry(1, seq, 2 * DAY_MS, [Session(7, seq)], [Operation(0, seq, command)], attempt=5)
                store.write([ShardWrite(SHARD, entries=[LogEntry(1, seq, encode(entry), attempt=5)], commit_seq=seq)])
            store._fold()
            flip_entry(store, SHARD, commands.index(DAMAGED) + 1)
        assert cli.main(["recover", "--salvage", str(tmp_path / "node")]) == ATTENTION
        return [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    return salvaged


def imported(rows: list[dict], folder: Path) -> list[str]:
    """The bodies that one FIFO group gets."""
    path, admin = folder / "salvaged.jsonl", MagicMock()
    path.write_text("\n".join(json.dumps(row | {"queue": "dead.fifo", "group": "g"}) for row in rows))
    import_files(admin, [path])
    return [call.args[2].body for call in admin.without().send_message.call_args_list]


def test_a_dead_letter_keeps_its_id_and_its_past(salvage) -> None:
    (row,) = salvage(DAMAGED, dead_letters(1))
    assert (row["body"], row["id"], row["source"], row["receives"]) == ("dead 1", message_id(9, 1, 0), "jobs", 3)
    assert row["sent"].startswith("1970-01-02")


def test_a_group_keeps_its_order_across_the_damage(salvage, tmp_path: Path) -> None:
    rows = salvage(dead_letters(1, 2), DAMAGED, dead_letters(3), Send([Content("sent")]), dead_letters(3, 4))
    assert imported(rows, tmp_path) == ["dead 1", "dead 2", "dead 3", "sent", "dead 4"]


def test_dead_letters_on_their_way_follow_those_that_have_arrived(salvage, tmp_path: Path) -> None:
    """An outbox has numbers of its own."""
    *rows, last = salvage(Send([Content("sent")] * 2), DAMAGED, dead_letters(1, 2))
    in_outbox = last | {"number": 2, "on_its_way_to": "dead.fifo"}
    assert imported([in_outbox, *rows], tmp_path) == ["sent", "sent", "dead 1", "dead 2"]


def test_the_records_of_a_bridge_get_their_ids_and_times_from_the_queue(salvage, tmp_path: Path) -> None:
    records = [OutboxMessage(number, (0, 0, 0), Content(str(number)), 0, "", redriven=True) for number in (1, 2)]
    rows = salvage(DAMAGED, Accept("topic", records, after=0))
    assert imported(rows, tmp_path) == ["1", "2"]
    assert [(row["id"], row["sent"][:10]) for row in rows] == [(message_id(7, 2, at), "1970-01-03") for at in (0, 1)]
