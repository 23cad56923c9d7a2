"""A function gets what was passed, or submit says so. The same goes for results."""

import asyncio
import copy
import dataclasses
import enum
import json
import pickle
import subprocess
import sys
import warnings
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shadowq import BlockingClient, ConversionWarning, Fail, Worker
from shadowq.worker.handler import Mismatch
from shadowq.worker.serialization import Signature, json_text

T = TypeVar("T")
NONE = object()
"""Stands for no annotation."""

DAY = date(2030, 1, 2)
BERLIN = ZoneInfo("Europe/Berlin")


class Color(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True)
class Line:
    price: Decimal
    extra: Any = None


class GiftLine(Line):
    pass


@dataclass
class Box(Generic[T]):
    content: T


class Row(TypedDict):
    price: Decimal


class Cat(msgspec.Struct, tag=True, rename="camel", omit_defaults=True, frozen=True):
    first_name: str = ""


class Dog(msgspec.Struct, tag=True, frozen=True):
    tricks: int = 0


class Pair(msgspec.Struct, array_like=True, tag=True):
    left: int


@attrs.define
class Account:
    name: str
    _balance: int = 0


@dataclass
class Taxed:
    cents: int
    note: str = ""

    def __post_init__(self):
        self.cents *= 2


@dataclass
class Tree:
    name: str
    children: list["Tree"]
    size: int = field(init=False, default=0)

    def __post_init__(self):
        for child in self.children:
            child.parent = self
        self.add = self.children.append

    @cached_property
    def title(self):
        return self.name.title()


class Item(pydantic.BaseModel):
    price: Decimal = pydantic.Field(alias="Price")
    extra: Any = None


def echo_of(annotation, result=NONE):
    def echo(value):
        return value

    echo.__annotations__ = {name: one for name, one in [("value", annotation), ("return", result)] if one is not NONE}
    return echo


def signature_of(annotation, result=NONE):
    return Signature("echo", echo_of(annotation, result))


def delivered(annotation, value):
    signature = signature_of(annotation)
    return signature.arguments(json_text(signature.body((value,), {})))["value"]


def call(value):
    return json.dumps({"arguments": {"value": value}})


def changed(value, **attributes):
    vars(value).update(attributes)
    return value


def looks(value):
    """The obvious description of a value: all that a function could notice, except that 1 passes for 1.0."""
    kind = type(value)
    if isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value):
        return kind, looks(dict(sorted(vars(value).items()))), sorted(getattr(value, "model_fields_set", ()))
    if isinstance(value, dict):
        return kind, [(looks(key), looks(one)) for key, one in value.items()]
    if isinstance(value, list | tuple):
        return kind, [looks(one) for one in value]
    if isinstance(value, set | frozenset):
        return kind, sorted(repr(looks(one)) for one in value)
    if isinstance(value, datetime | time):
        return kind, value.isoformat(), value.fold, value.tzinfo is BERLIN
    is_whole = kind is float and value.is_integer() and repr(value) != "-0.0"
    return looks(int(value)) if is_whole else (kind, repr(value))


ZONES = st.sampled_from([None, UTC, BERLIN])
LEAVES = {
    str: st.text(max_size=3),
    int: st.integers() | st.just(2**70 + 1),
    float: st.floats(),
    bool: st.booleans(),
    bytes: st.binary(max_size=3),
    bytearray: st.binary(max_size=3).map(bytearray),
    Decimal: st.decimals(allow_nan=False) | st.just(Decimal("NaN")),
    date: st.dates(),
    datetime: st.datetimes(datetime(2000, 1, 1), datetime(2040, 1, 1), timezones=ZONES),  # noqa: DTZ001
    time: st.times(),
    timedelta: st.timedeltas(),
    UUID: st.uuids(),
    Color: st.just(Color.RED),
    Level: st.just(Level.LOW),
    Point: st.builds(Point, st.integers(), st.integers()),
    Cat: st.builds(Cat, st.text(max_size=1)),
}


@st.composite
def cases(draw, depth=2):
    """An annotation, and a strategy for values that mostly have that type."""
    leaf = draw(st.sampled_from(list(LEAVES)))
    annotation, values = leaf, LEAVES[leaf]
    if depth and draw(st.booleans()):
        inner, items = draw(cases(depth - 1))
        lists, keys = st.lists(items, max_size=2), LEAVES[leaf if leaf in (int, date, Color) else str]
        dicts = st.dictionaries(keys, items, max_size=2)
        nested = [
            (list[inner], lists),
            (Sequence[inner], lists | lists.map(tuple)),
            (tuple[inner, ...], lists.map(tuple)),
            (dict[str, inner], dicts | dicts.map(OrderedDict)),
            (dict[int, inner], dicts),
            (frozenset[int], st.frozensets(st.integers(), max_size=3)),
            (inner | None, items | st.none()),
            (Box[inner], st.builds(Box, items)),
            (Line, st.builds(Line, LEAVES[Decimal], items) | st.builds(GiftLine, LEAVES[Decimal])),
            (Item, st.builds(Item, Price=st.decimals(0, 9, places=2), extra=items)),
            (Item | int, st.builds(Item, Price=st.decimals(0, 9, places=2)) | st.integers()),
        ]
        annotation, values = draw(st.sampled_from(nested))
    other = draw(st.sampled_from(list(LEAVES)))
    return draw(st.sampled_from([annotation] * 4 + [Any, object, other])), values


CALLS = cases().flatmap(lambda case: st.tuples(st.sampled_from([case[0]] * 4 + [NONE]), case[1]))


@settings(max_examples=500, deadline=None, derandomize=True)
@given(CALLS)
def test_there_is_a_warning_exactly_if_a_value_changes(case):
    annotation, value = case
    signature = signature_of(annotation)
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            text = json_text(signature.body((value,), {}))
        except TypeError:
            with pytest.raises(Fail, match="cannot be stored"):
                signature_of(NONE, annotation).result_text(value)
            return
    is_same = looks(signature.arguments(text)["value"]) == looks(value)
    assert [one.category for one in caught] == ([] if is_same else [ConversionWarning])


@pytest.mark.usefixtures("shadowq")
@settings(max_examples=8, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(st.lists(CALLS, min_size=12, max_size=12), st.uuids())
def test_a_submitted_call_is_like_a_direct_one_or_submit_objects(calls, name):
    app, jobs = Worker(), []
    queue = app.queue(name.hex)
    for number, (annotation, value) in enumerate([(int, 1), *calls]):
        function = queue.task(name=f"echo{number}")(echo_of(annotation, annotation))
        try:
            jobs.append((function.submit(value), function(value)))
        except (TypeError, ConversionWarning):
            continue
    assert BlockingClient().counts(name.hex) == (len(jobs), 0, 0)
    assert asyncio.run(app.drain()) == []
    assert [looks(job.result(10)) for job, _ in jobs] == [looks(direct) for _, direct in jobs]


def read_title(tree):
    assert tree.title
    return tree


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (float, 3),
        (NONE, {"a": [1, -0.0, None, True, 2**70]}),
        (Decimal, Decimal("1E+3")),
        (Decimal, Decimal("0.10")),
        (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC"))),
        (dict[date, set[Color]], {DAY: {Color.RED}}),
        (frozenset[Cat | Dog], frozenset([Cat(), Cat("a"), Dog(), Dog(2)])),
        (Box[Decimal], Box[Decimal](Decimal(1))),
        (Row, {"price": Decimal(1)}),
        (Account, Account("a")),
        (Tree, read_title(Tree("a", [Tree("b", [])]))),
        (NONE, json.loads("[" * 600 + "]" * 600)),
    ],
    ids=lambda one: type(one).__name__,
)
def test_what_arrives_as_it_is_causes_no_warning(annotation, value):
    assert delivered(annotation, value) == value


@pytest.mark.parametrize(
    ("annotation", "value", "stored", "text"),
    [
        (NONE, Decimal("19.99"), "19.99", "value has the type Decimal, but arrives as str"),
        (object, (1,), [1], "value has the type tuple, but arrives as list"),
        (Any, {1: 2}, {"1": 2}, r"value\[a key\] has the type int, but arrives as str"),
        (NONE, [Level.LOW], [1], r"value\[...\] has the type Level, but arrives as int"),
        (dict, defaultdict(int), {}, "defaultdict, but arrives as dict"),
        (list[Line], [Line(Decimal(1), DAY)], [{"price": "1", "extra": str(DAY)}], r"value\[...\].extra has .* date"),
        (Line, GiftLine(Decimal(1)), {"price": "1", "extra": None}, "GiftLine, but arrives as Line"),
        (Line, {"price": "1"}, {"price": "1"}, "dict, but arrives as Line"),
        (Decimal, 0.1, 0.1, "float, but arrives as Decimal"),
        (bytes, bytearray(b"a"), "YQ==", "bytearray, but arrives as bytes"),
        (float, 2**53 + 1, 2**53 + 1, "int, but arrives as float"),
        (int | str, Color.RED, "red", "Color, but arrives as str"),
        (set[str], {DAY}, [str(DAY)], "date, but arrives as str"),
        (datetime, datetime(2030, 1, 1, tzinfo=BERLIN), "2030-01-01T00:00:00+01:00", "without its time zone's rules"),
        (time, time(1, fold=1), "01:00:00", "or its fold"),
        (Taxed, Taxed(1), {"cents": 2, "note": ""}, "value.cents arrives with another value"),
        (Account, Account("a", 5), {"name": "a"}, "value._balance arrives with another value"),
        (Box[int], changed(Box(1), label="x"), {"content": 1}, "value.label arrives with another value"),
    ],
)
def test_a_conversion_is_kept_and_named(annotation, value, stored, text):
    with pytest.warns(ConversionWarning, match=rf"^echo\(\): argument .*{text}"):
        body = signature_of(annotation).body((value,), {})
    assert json.loads(json_text(body)) == {"arguments": {"value": stored}}


@pytest.mark.usefixtures("shadowq")
async def test_a_warning_points_at_the_caller_and_has_no_values():
    echo = Worker().queue("q").task()(echo_of(NONE))
    with pytest.warns(ConversionWarning) as first:
        echo.submit({"secret": Decimal(7)})
    with pytest.warns(ConversionWarning) as second:
        await echo.using(priority=1).asubmit({"a": 1, "b": Decimal(8)})
    assert {(one.filename, str(one.message)) for one in [*first, *second]} == {
        (
            __file__,
            "echo(): argument value[...] has the type Decimal, but arrives as str. "
            "Make its annotation and its type agree, or convert it to str first",
        )
    }
    with warnings.catch_warnings(action="error"), pytest.raises(ConversionWarning):
        echo.submit(Decimal(1))
    assert BlockingClient().counts("q") == (2, 0, 0)


def test_a_converted_result_is_logged_once_for_each_place(caplog):
    signature = signature_of(NONE)
    with warnings.catch_warnings(action="error"):
        texts = [signature.result_text(one) for one in (Decimal(1), Decimal(2), [DAY], "plain")]
    assert texts == ['"1"', '"2"', f'["{DAY}"]', '"plain"']
    assert [(one.name, one.getMessage().partition(", but")[0]) for one in caplog.records] == [
        ("shadowq.worker", "echo(): result has the type Decimal"),
        ("shadowq.worker", "echo(): result[...] has the type date"),
    ]


def output_of(annotation):
    return Worker().queue("q").task()(echo_of(NONE, annotation)).job("parent").output


@pytest.mark.parametrize(
    ("made", "taken", "text"),
    [
        (Decimal, NONE, "has the type Decimal, but arrives as plain JSON"),
        (Decimal | None, str | None, "Decimal, but arrives as str or NoneType"),
        (str, Decimal, "str, but arrives as Decimal"),
        (list[date], list, r"value\[...\] has the type date"),
        (dict[int, str], NONE, r"value\[a key\] has the type int"),
        (Row, dict[str, Any], r"value\['price'\] has the type Decimal"),
        (Box[Decimal], Box, "Decimal, but arrives as plain JSON"),
        (GiftLine, Line, "GiftLine, but arrives as Line"),
        (Item, NONE, "Item, but arrives as plain JSON"),
        (NONE, Decimal, ""),
        ("Unresolved", Decimal, ""),
        (None, NONE, ""),
        (int, float, ""),
        (Literal["a"], NONE, ""),
        (dict[str, list[int | None]], object, ""),
        (NewType("Price", Decimal), Annotated[Decimal, "euros"] | None, ""),
        (list[Line], Sequence[Line], ""),
        (tuple[date, date], tuple[date, ...], ""),
        (Row, dict[str, Decimal], ""),
        (Item, Item | int, ""),
    ],
)
def test_an_output_is_checked_by_its_annotation(made, taken, text):
    lists = [] if taken is NONE else [(list[taken], [output_of(made)] * 2), (tuple[taken], (output_of(made),))]
    with warnings.catch_warnings(record=True, action="always") as caught:
        for annotation, value in [(taken, output_of(made)), *lists]:
            assert signature_of(annotation).body((value,), {}, "q").parents == ["parent"]
    assert len(caught) == (1 + len(lists) if text else 0)
    if text:
        with pytest.warns(ConversionWarning, match=text):
            signature_of(taken).body((output_of(made),), {}, "q")


@pytest.mark.usefixtures("shadowq")
async def test_what_release_0_4_0_stored_still_runs():
    app, seen = Worker(), []

    @app.queue("q").task()
    def old(line: Line, at: datetime, ids: dict[int, bytes], pet: Cat | Dog, *, item: Item | None, plain) -> Decimal:
        seen.extend([line, at, ids, pet, item, plain])
        return line.price

    body = (
        '{"arguments":{"line":{"price":"0.10","extra":[1]},"at":"2030-01-01T01:00:00+01:00","ids":{"1":"YQ=="},'
        '"pet":{"type":"Cat","firstName":"Tom"},"item":null,"plain":"19.99"}}'
    )
    assert await app.drain() == []
    job = old.job(BlockingClient().submit("q", body, metadata={"function": "old"}))
    assert await app.drain() == []
    assert seen == [Line(Decimal("0.10"), [1]), datetime(2030, 1, 1, tzinfo=UTC), {1: b"a"}, Cat("Tom"), None, "19.99"]
    assert (job.status().result, job.result()) == ('"0.10"', Decimal("0.10"))
    assert json_text(old._signature.body(seen[:4], {"item": None, "plain": "19.99"})) == body


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"arguments":{}}', "missing a required argument: 'value'"),
        ('{"arguments":{"value":{"price":"1"},"more":1}}', "got an unexpected keyword argument 'more'"),
        (call({"price": [], "new": 1}), "argument value: Expected `decimal`"),
    ],
)
def test_a_call_that_does_not_fit_is_a_mismatch(text, problem):
    with pytest.raises(Mismatch, match=rf"^echo\(\): {problem}") as caught:
        signature_of(Line).arguments(text)
    assert caught.value.only_unknown_fields is False


def test_a_body_that_is_no_call_is_no_mismatch():
    with pytest.raises(Fail, match="not a function call") as caught:
        signature_of(Line).arguments("text")
    assert type(caught.value) is Fail


@pytest.mark.parametrize(
    ("annotation", "make"),
    [
        (Line, lambda new: {"price": 1, "extra": {"any": 1}, **new}),
        (dict[int, list[Row]], lambda new: {"1": [{"price": 1}, {**new, "price": 1}]}),
        (Box[Account] | None, lambda new: {"content": {"name": "a", "_balance": 1, **new}}),
        (frozenset[Cat | Dog], lambda new: [{"type": "Dog"}, {"type": "Cat", "firstName": "", **new}]),
        (Pair, lambda new: ["Pair", 1, *new]),
        (list[Item | int], lambda new: [1, {"Price": 1, **new}]),
        (pydantic.RootModel[list[Item]], lambda new: [{"price": 1, **new}]),
    ],
)
def test_an_unknown_field_is_a_mismatch_unless_ignored(annotation, make):
    signature, newer = signature_of(annotation), call(make({"new": None}))
    assert signature.arguments(newer, ignore_unknown_fields=True) == signature.arguments(call(make({})))
    with pytest.raises(Mismatch, match="argument value: this worker's type lacks the field") as caught:
        signature.arguments(newer)
    copied = pickle.loads(pickle.dumps(caught.value))
    assert (type(copied), str(copied), copied.only_unknown_fields) == (Mismatch, str(caught.value), True)


def test_a_used_signature_can_be_copied():
    signature = signature_of(NONE, date)
    assert signature.result(f'"{DAY}"') == copy.deepcopy(signature).result(f'"{DAY}"') == DAY


def test_the_shape_changes_with_any_parameter_field_or_member():
    makers = [
        lambda names: dataclasses.make_dataclass("One", [(name, int) for name in names]),
        lambda names: attrs.make_class("One", list(names)),
        lambda names: msgspec.defstruct("One", list(names)),
        lambda names: TypedDict("One", dict.fromkeys(names, int)),
        lambda names: NamedTuple("One", [(name, int) for name in names]),
        lambda names: pydantic.create_model("One", **dict.fromkeys(names, int)),
        lambda names: enum.Enum("One", list(names)),
        lambda names: Literal[tuple(names)],
    ]
    for make in makers:
        outers = [dataclasses.make_dataclass("Outer", [("inner", make(names) | None)]) for names in ("a", "a", "ab")]
        first, again, wider = (signature_of(list[outer]).shape() for outer in outers)
        assert first == again != wider
    first, again, wider = (Signature("f", one).shape() for one in (lambda a=1: 0, lambda a=2: 0, lambda a, b=1: 0))
    assert first == again != wider


SHAPED = """
import dataclasses, enum, sys, typing, pydantic
from shadowq.worker.serialization import Signature
__name__ = sys.argv[1]
if __name__ == "shop":
    typing.List[typing.Union[str, int]]
sys.modules[__name__] = sys.modules["__main__"]
T = typing.TypeVar("T")
class Page(pydantic.BaseModel, typing.Generic[T]):
    items: T
class Early(pydantic.BaseModel):
    later: "Node"
@dataclasses.dataclass
class Node:
    next: "Node | None"
    kind: typing.Literal["a", "b", "c"]
    color: enum.Enum("Color", {"RED": object()})
def f(a: Early, b: Page[list[Node]], c: typing.List[typing.Union[int, str]], d: typing.Annotated[int, object()]): ...
print(Signature("f", f).shape())
"""


@pytest.mark.medium
def test_the_shape_is_the_same_in_every_process():
    def shape(module, seed):
        return subprocess.check_output([sys.executable, "-c", SHAPED, module], env={"PYTHONHASHSEED": seed}, text=True)

    assert shape("__main__", "1") == shape("shop", "2") != ""
