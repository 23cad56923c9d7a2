"""A function gets what was passed, or submit says so. The same goes for results."""

import asyncio
import contextlib
import copy
import dataclasses
import enum
import json
import pickle
import subprocess
import sys
import warnings
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shadowq import BlockingClient, ConversionWarning, Fail, ResultUnavailable, TaskFailed, Worker
from shadowq.worker.codec import Codec
from shadowq.worker.handler import Mismatch
from shadowq.worker.serialization import Signature, json_text
from shadowq.worker.task import Unstorable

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
class Box[T]:
    content: T


class Row(TypedDict):
    price: Decimal


class Noted(TypedDict):
    extra: Any
    count: NotRequired[int]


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
    children: list[Tree]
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


@dataclass(frozen=True)
class Basket:
    names: Annotated[Sequence[str], msgspec.Meta(max_length=2)] = ()
    price: Decimal | str = ""


class Shifting(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month % 2)

    def dst(self, moment):
        return None


def echo_of(annotation, result=NONE):
    def echo(value):
        return value

    echo.__annotations__ = {name: one for name, one in [("value", annotation), ("return", result)] if one is not NONE}
    return echo


def signature_of(annotation, result=NONE, removed=()):
    return Signature("echo", echo_of(annotation, result), removed)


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
def test_a_value_arrives_as_it_is_or_is_refused(case):
    annotation, value = case
    returning = signature_of(NONE, annotation)
    try:
        arrived = delivered(annotation, value)
    except TypeError:
        with contextlib.suppress(Unstorable, ResultUnavailable):  # A result may name its classes instead.
            assert looks(returning.result(returning.result_text(value))) == looks(value)
    else:
        assert looks(arrived) == looks(returning.result(returning.result_text(value))) == looks(value)


HASHABLE = st.recursive(
    st.one_of(
        st.none(),
        st.floats(allow_nan=False, allow_infinity=False),
        st.decimals(allow_nan=False),
        st.sampled_from(["$Decimal", "$dict", "$", "shadowq.tagged: 1"]),
        *(LEAVES[kind] for kind in (str, int, bool, bytes, date, datetime, time, timedelta, UUID)),
    ),
    lambda inner: st.lists(inner, max_size=2).map(tuple) | st.frozensets(inner, max_size=2),
    max_leaves=3,
)
ORDINARY = st.recursive(
    HASHABLE,
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(HASHABLE, inner, max_size=2) | st.sets(HASHABLE, max_size=2)
    ),
    max_leaves=4,
)


@settings(max_examples=150, deadline=None, derandomize=True)
@given(ORDINARY)
def test_ordinary_values_are_never_refused(value):
    for annotation in (NONE, object, type(value), type(value) | Decimal | str):
        assert looks(delivered(annotation, value)) == looks(value)
    assert looks(delivered(Box, Box(value))) == looks(Box(value))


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
        except TypeError:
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
def test_what_plain_json_brings_back_is_stored_so(annotation, value):
    assert delivered(annotation, value) == value
    assert list(signature_of(annotation).body((value,), {}).arguments) == ["value"]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (NONE, [Decimal("2.50"), {"$Decimal": "1"}, {"$tuple": [()]}]),
        (dict, defaultdict(list, a=[1])),
        (Mapping[str, int], Counter(a=2)),
        (dict[tuple[int, date], Color], {(1, DAY): Color.RED}),
        (dict[Point, Any], {Point(1, 2): b"a"}),
        (Sequence[Line], (Line(Decimal(1), DAY),)),
        (frozenset[Line], frozenset([Line(Decimal(1), DAY)])),
        (tuple[Cat | Dog, Pair, Row, Any], (Dog(1), Pair(2), {"price": Decimal(3)}, DAY)),
        (Box[list[Line]], Box([Line(Decimal(1), DAY)])),
        (Basket, Basket(("a",), Decimal(1))),
        (Line | Box, Box(1)),
        (list[Noted], [{"extra": DAY}, {"extra": 1, "count": 2}]),
        (date | datetime | None, DAY),
        (bytes | bytearray, bytearray(b"a")),
        (Account, Account("a", 5)),
        (datetime, datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1)),
        (NONE, datetime(2030, 1, 1, tzinfo=timezone(timedelta(seconds=61)))),
        (time, time(1, fold=1, tzinfo=BERLIN)),
    ],
    ids=lambda one: type(one).__name__,
)
def test_other_values_have_tags_under_a_name_that_release_0_5_does_not_know(annotation, value):
    assert looks(delivered(annotation, value)) == looks(value)
    assert list(signature_of(annotation).body((value,), {}).arguments) == ["value:tagged"]
    assert signature_of(NONE, annotation).result_text(value).startswith("shadowq.tagged: ")


def test_the_tags_stay_as_they_were_released():
    value = (Decimal("2.50"), {1: b"a"}, {DAY}, datetime(2030, 1, 1, tzinfo=BERLIN), timedelta(1))
    assert signature_of(NONE).result_text(value) == (
        'shadowq.tagged: {"$tuple":[{"$Decimal":"2.50"},{"$dict":[[1,{"$bytes":"YQ=="}]]},'
        '{"$set":[{"$date":"2030-01-02"}]},{"$datetime":["2030-01-01T00:00:00+01:00","Europe/Berlin",0]},'
        '{"$timedelta":"P1D"}]}'
    )


@pytest.mark.parametrize("value", [{"$Decimal": "1"}, {"value:tagged": 1}, "shadowq.tagged: 1"])
def test_plain_json_is_not_searched_for_tags(value):
    signature = signature_of(NONE)
    assert signature.arguments(call(value)) == {"value": value}
    assert delivered(NONE, value) == signature.result(signature.result_text(value)) == value


@pytest.mark.parametrize(
    "stored",
    [
        {"$fractions.Fraction": "1/2"},
        {"$Decimal": "much"},
        {"$set": [[]]},
        {"$dict": 1},
        {"$datetime": ["2030-01-01T00:00:00+01:00", "Europe/Nowhere", 0]},
        {"$datetime": ["2030-01-01T00:00:00+01:00", "Europe", 0]},
        {"$datetime": ["2030-01-01T00:00:00+05:00", "Europe/Berlin", 0]},
    ],
)
def test_a_bad_tag_is_a_mismatch(stored):
    with pytest.raises(Mismatch, match="argument value"):
        signature_of(NONE).arguments(json.dumps({"arguments": {"value:tagged": stored}}))


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (NONE, [DAY, Level.LOW], r"value\[...\] has the type Level, but would arrive as int"),
        (NONE, Line(Decimal(1)), "Line, but would arrive as dict"),
        (NONE, Point(1, 2), "Point, but would arrive as tuple"),
        (dict, defaultdict(lambda: 1), "the type defaultdict is unsupported. Convert it"),
        (Line, GiftLine(Decimal(1)), "GiftLine, but would arrive as Line"),
        (Line, {"price": "1"}, "dict, but would arrive as Line"),
        (Row, {"price": Decimal(1), "note": ""}, "the field 'value.note' would be lost"),
        (Decimal, 0.1, "float, but would arrive as Decimal"),
        (list[int], (1,), "tuple, not list"),
        (bytes, bytearray(b"a"), "bytearray, not bytes"),
        (float, 2**53 + 1, "int, but would arrive as float"),
        (int | str, Color.RED, "Color, but would arrive as str"),
        (set[str], {DAY}, r"got `date` at value\[...\]"),
        (datetime, datetime(2030, 1, 1, tzinfo=Shifting()), "without its time zone's rules"),
        (Taxed, Taxed(1), "value.cents would arrive with another value"),
        (Box[int], changed(Box(1), label="x"), "value.label would arrive with another value"),
        (Box[int], Box("x"), "Expected `int`, got `str`"),
        (Basket, Basket(("a", "b", "c")), "length <= 2"),
        (tuple[int, int], (1,), "length 2"),
        (Row, {}, "price"),
        (Row, [], "Expected `object`, got `array`"),
    ],
)
def test_what_would_change_is_refused(annotation, value, text):
    with pytest.raises(TypeError, match=rf"^echo\(\): argument value: .*{text}"):
        signature_of(annotation).body((value,), {})


@pytest.mark.usefixtures("shadowq")
def test_a_program_that_made_the_warning_an_error_still_catches_it():
    echo = Worker().queue("q").task()(echo_of(NONE))
    with warnings.catch_warnings(action="error", category=ConversionWarning):
        echo.submit(Decimal(1))
        with pytest.raises(ConversionWarning) as caught:
            echo.submit({"secret": Color.RED})
    assert "secret" not in str(caught.value)
    assert BlockingClient().counts("q") == (1, 0, 0)


def output_of(annotation):
    return Worker().queue("q").task()(echo_of(NONE, annotation)).job("parent").output


@pytest.mark.parametrize(
    ("made", "taken", "text"),
    [
        (Decimal | None, str | None, "Decimal, but would arrive as str or NoneType"),
        (str, Decimal, "str, but would arrive as Decimal"),
        (GiftLine, Line, "GiftLine, but would arrive as Line"),
        (Item, NONE, "Item, but would arrive as plain JSON"),
        (Decimal, NONE, "from"),
        (list[date], list, "from"),
        (list, list[date], "from"),
        (dict[int, str], NONE, "from"),
        (Row, dict[str, Any], "from"),
        (Box[Decimal], Box, "from"),
        (NONE, Decimal, "from"),
        ("Unresolved", Decimal, "from"),
        (NONE, NONE, ""),
        (NONE, list[int], ""),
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
    for annotation, value in [(taken, output_of(made)), *lists]:
        if text in ("", "from"):
            body = signature_of(annotation).body((value,), {}, "q")
            assert (body.parents, list(body.arguments)) == (["parent"], ["value:from"] if text else [])
        else:
            with pytest.raises(TypeError, match=text):
                signature_of(annotation).body((value,), {}, "q")


@pytest.mark.usefixtures("shadowq")
async def test_an_output_arrives_as_it_was_returned_or_its_task_fails():
    app = Worker()
    queue = app.queue("q")
    plain = queue.task("plain")(echo_of(NONE))
    price = queue.task("price")(echo_of(Decimal, Decimal))
    numbers = queue.task("numbers")(echo_of(list[int]))
    line = queue.task("line")(echo_of(Line, Line))
    lines = queue.task("lines")(echo_of(list[Line] | None, list[Line]))
    one, two = Line(Decimal(1)), Line(Decimal(2), DAY)
    money, pair, text = price.submit(Decimal("2.50")).output, plain.submit((1, 2)).output, plain.submit("1").output
    arriving = [
        (plain.submit(money), Decimal("2.50")),
        (plain.submit(pair), (1, 2)),
        (plain.submit([pair, text]), [(1, 2), "1"]),
        (plain.submit((money, text)), (Decimal("2.50"), "1")),
        (price.submit(plain.submit(Decimal(3)).output), Decimal(3)),
        (lines.submit([line.submit(one).output, line.submit(two).output]), [one, two]),
    ]
    failing = [price.submit(text), numbers.submit(pair)]
    assert [type(error) for error in await app.drain()] == [Mismatch] * 2
    assert [looks(job.result()) for job, _ in arriving] == [looks(value) for _, value in arriving]
    for job in failing:
        with pytest.raises(TaskFailed, match="argument value: value has the type"):
            job.result()


def make_line():
    return Line(Decimal(1), DAY)


@pytest.mark.usefixtures("shadowq")
async def test_records_arrive_from_a_function_without_annotations():
    app = Worker()
    queue = app.queue("q")
    plain, line = queue.task("plain")(echo_of(NONE)), queue.task("line")(echo_of(Line, Line))
    lines = queue.task("lines")(echo_of(list[Line], list[Line]))
    parent = queue.task("parent")(lambda: make_line())  # noqa: PLW0108
    mixed = queue.task("mixed")(lambda: {"a": [Item(Price=2), Point(1, 2)], Color.RED: ({Level.LOW}, Cat("b"))})
    is_line = queue.task("is_line")(lambda value: value == make_line())
    first = parent.submit()
    arriving = [
        (first, parent()),
        (mixed.submit(), mixed()),
        (line.submit(first.output), parent()),
        (lines.submit([first.output] * 2), [parent()] * 2),
        (is_line.submit(first.output), True),
    ]
    passed_on = line.submit(plain.submit(first.output).output)
    assert await app.drain() == []
    assert [looks(job.result()) for job, _ in arriving] == [looks(value) for _, value in arriving]
    assert passed_on.result() == parent()


def test_a_result_never_becomes_a_namesake_from_another_module():
    payment, parcel = enum.Enum("Status", "DECLINED", module="bank"), enum.Enum("Status", "SHIPPED", module="post")
    text = signature_of(NONE).result_text(payment.DECLINED)
    call = json.dumps({"arguments": {"value:results": text}})
    for step, others in (signature_of(NONE), {"ship": signature_of(parcel)}), (signature_of(parcel), {}):
        with pytest.raises(Mismatch, match="which class"):
            step.arguments(call, others)
    assert signature_of(payment).arguments(call, {"ship": signature_of(parcel)}) == {"value": payment.DECLINED}
    moved = enum.Enum("Status", "DECLINED", module="bank.models")
    assert signature_of(NONE, moved).result(text) is moved.DECLINED


@dataclasses.dataclass
class Crate:
    content: Any


class Couple(NamedTuple):
    left: Any
    right: Any


class Wrapping(pydantic.BaseModel):
    content: Any


@pytest.mark.parametrize(
    "make",
    [
        lambda: Crate(Crate(Level.LOW)),
        lambda: Crate({"levels": [Level.LOW], "pair": Couple(1, Crate((2, 3)))}),
        lambda: Wrapping(content=Crate(Wrapping(content=Level.LOW))),
    ],
)
def test_records_in_untyped_fields_of_an_unannotated_result_arrive(make):
    signature = Signature("f", make)
    assert repr(signature.result(signature.result_text(make()))) == repr(make())


def test_a_name_alone_makes_no_class():
    text = signature_of(NONE).result_text(make_line())
    assert text.startswith(f'shadowq.tagged: {{"$named":["{__name__}:Line",')
    with pytest.raises(ResultUnavailable, match=r"which class 'Line' is\. Annotate the result"):
        signature_of(NONE).result(text)
    assert signature_of(NONE, Line).result(text) == make_line()
    with pytest.raises(ResultUnavailable, match="lacks the field"):
        signature_of(NONE, Line).result(text.replace('"extra"', '"new"'))
    with pytest.raises(Mismatch, match="which class"):
        signature_of(NONE).arguments(json.dumps({"arguments": {"value:tagged": {"$named": ["Color", "red"]}}}))
    with pytest.raises(ValueError, match="has the type Level, not int"):
        Codec("result", int).decode(signature_of(NONE).result_text(Level.LOW).encode(), lambda: [Level])
    namesake = dataclasses.make_dataclass("Line", ["price", "extra"])(1, 2)
    type(namesake).__module__ = __name__
    with pytest.raises(Unstorable):
        Signature("f", make_line).result_text(namesake)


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
    with pytest.raises(Mismatch, match=rf"^echo\(\): {problem}"):
        signature_of(Line).arguments(text)


def test_a_body_that_is_no_call_is_no_mismatch():
    with pytest.raises(Fail, match="not a function call") as caught:
        signature_of(Line).arguments("text")
    assert type(caught.value) is Fail


@pytest.mark.parametrize(
    ("annotation", "path", "make"),
    [
        (Line, "new", lambda new: {"price": 1, "extra": {"any": 1}, **new}),
        (dict[int, list[Row]], "*.new", lambda new: {"1": [{"price": 1}, {**new, "price": 1}]}),
        (Box[Account] | None, "content.new", lambda new: {"content": {"name": "a", "_balance": 1, **new}}),
        (frozenset[Cat | Dog], "new", lambda new: [{"type": "Dog"}, {"type": "Cat", "firstName": "", **new}]),
        (Pair, "2", lambda new: ["Pair", 1, *new]),
        (list[Item | int], "new", lambda new: [1, {"Price": 1, **new}]),
        (pydantic.RootModel[list[Item]], "new", lambda new: [{"price": 1, **new}]),
        (pydantic.RootModel[list[pydantic.Json[Item]]], "0.new", lambda new: [json.dumps({"price": 1, **new})]),
    ],
)
def test_an_unknown_field_is_a_mismatch_unless_it_was_removed(annotation, path, make):
    signature, older, newer = signature_of(annotation, annotation, ["value.other"]), make({}), make({"new": None})
    with pytest.raises(Mismatch, match=r"argument value: this code lacks the field .* declare task.removed=") as caught:
        signature.arguments(call(newer))
    copied = pickle.loads(pickle.dumps(caught.value))
    assert (type(copied), str(copied), copied.is_of_type) == (Mismatch, str(caught.value), False)
    with pytest.raises(ResultUnavailable, match="lacks the field 'return"):
        signature.result(json.dumps(newer))
    tolerant = signature_of(annotation, annotation, [f"value.{path}", f"return.{path}"])
    assert tolerant.arguments(call(newer)) == signature.arguments(call(older))
    assert tolerant.result(json.dumps(newer)) == signature.result(json.dumps(older))


RECORDS = [
    lambda fields: dataclasses.make_dataclass("One", fields.items()),
    lambda fields: attrs.make_class("One", {name: attrs.field(type=one) for name, one in fields.items()}),
    lambda fields: msgspec.defstruct("One", fields.items()),
    lambda fields: TypedDict("One", fields),
    lambda fields: NamedTuple("One", fields.items()),
    lambda fields: pydantic.create_model("One", **fields),
]


@pytest.mark.parametrize("content", [1, DAY], ids=["plain", "tagged"])
@pytest.mark.parametrize("make", RECORDS)
def test_no_kind_of_record_loses_a_new_field_at_any_depth(make, content):
    old, new = make({"a": Any}), make({"a": Any, "b": int})
    for outer in RECORDS[0], RECORDS[-1]:
        if outer is RECORDS[-1] and (attrs.has(new) or issubclass(new, msgspec.Struct | dict)):
            continue  # Pydantic does not take these as fields
        before, after = (outer({"items": dict[int, tuple[one | None, ...]]}) for one in (old, new))
        body = signature_of(after).body((after(items={1: (new(a=content, b=2),)}),), {})
        with pytest.raises(Mismatch) as caught:
            signature_of(before).arguments(json_text(body))
        assert not caught.value.is_of_type


def test_a_removed_parameter_is_dropped():
    signature = signature_of(int, removed=["note"])
    for key in ("note", "note:tagged"):
        assert signature.arguments(json.dumps({"arguments": {"value": 1, key: 2}})) == {"value": 1}
    with pytest.raises(TypeError, match="unexpected keyword argument 'note'"):
        signature.body((1,), {"note": 2})
    for path in ("value", "Line.note"):
        with pytest.raises(ValueError, match="is neither"):
            signature_of(int, removed=[path])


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


def test_the_shape_is_the_same_in_every_process():
    def shape(module, seed):
        return subprocess.check_output([sys.executable, "-c", SHAPED, module], env={"PYTHONHASHSEED": seed}, text=True)

    assert shape("__main__", "1") == shape("shop", "2") != ""
