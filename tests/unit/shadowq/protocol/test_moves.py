"""The table of moves is complete, and its functions obey it."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from shadowq.protocol import moves
from shadowq.protocol.moves import ConsentError, Move, Property
from shadowq.protocol.tasks import TaskOptions

ROOT = Path(moves.__file__).parents[2]
ASKED = TaskOptions(5, 0, 9_000, 10_000, "key", "ship", ("charge",), "replies", 7, "begun", 8_000, "alice")


def test_each_property_has_a_rule_for_each_move():
    assert {one: list(row) for one, row in moves.TABLE.items()} == {one: list(Move) for one in Property}


def test_each_move_has_a_mover_that_asks_the_table():
    packages = "distribution_manager", "shadow_nodes", "shadowq", "shadowq_tools"
    texts = (path.read_text("utf-8") for one in packages for path in (ROOT / one).rglob("*.py"))
    named = {name for text in texts if "moves" in text for name in re.findall(r"\bMove\.([A-Z_]+)\b", text)}
    assert named == {move.name for move in Move}


def test_each_task_option_belongs_to_one_property():
    assert sorted(field for fields in moves.OPTIONS.values() for field in fields) == sorted(ASKED.__struct_fields__)


def test_the_table_and_the_consent_decide_what_goes_along():
    assert moves.carry(Move.REDRIVE, ASKED) == ASKED
    assert moves.carry(Move.COPY, ASKED) == replace(ASKED, reply_to="", reply_owner="")
    without = moves.consent_in("deadline,dependencies", Move.MOVE)
    assert moves.carry(Move.MOVE, ASKED, without) == replace(ASKED, expires_unix_ms=0, after=(), unmet_unix_ms=0)
    names = ["ShadowQ.Unique-Key", "shadowq.priority", "tenant"]
    assert [moves.carries(Move.BRIDGE, name, moves.consent_in("unique-key", Move.BRIDGE)) for name in names] == [
        False,
        True,
        True,
    ]


def test_a_refusal_names_the_option_that_consents():
    with pytest.raises(ConsentError, match=r"^It would overtake\. To redrive anyway, add --without order$"):
        moves.refuse(Move.REDRIVE, Property.ORDER, moves.consent_in("regions", Move.REDRIVE), "It would overtake")
    moves.refuse(Move.REDRIVE, Property.ORDER, moves.consent_in("order", Move.REDRIVE), "It would overtake")


def test_only_a_guarded_property_can_be_given_up():
    with pytest.raises(ConsentError, match="replay can give up dependencies, deadline, regions, but not 'group'"):
        moves.consent_in("group", Move.REPLAY)
