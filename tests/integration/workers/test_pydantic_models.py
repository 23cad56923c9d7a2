"""Pydantic models arrive whole, or are refused."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import AliasPath, BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretBytes, SecretStr

from shadowq import Fail, Worker
from shadowq.worker.handler import Mismatch
from shadowq.worker.serialization import json_text
from tests.integration.workers.test_values import BERLIN, NONE, call, changed, delivered, echo_of, looks, signature_of


class Order(BaseModel):
    number: int
    price: Decimal = Decimal("0.10")
    at: datetime | None = None
    extra: Any = None
    _note: str = ""


class RushOrder(Order):
    pass


class Twin(BaseModel):
    number: int


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Payment(BaseModel):
    method: Annotated[Card | Cash, Field(discriminator="kind")]


class Login(BaseModel):
    model_config = ConfigDict(extra="forbid", serialize_by_alias=True, strict=True)
    user: str = Field(validation_alias=AliasPath("names", 0), serialization_alias="Name")
    password: SecretStr = Field(alias="Password")
    keys: dict[str, list[SecretBytes]] = {}
    cost: Decimal = Field(exclude=True)
    id: UUID = Field(default_factory=uuid4)
    tags: list[str] = Field(default_factory=list)

    @pydantic.computed_field
    def title(self) -> str:
        return self.user.title()


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    url: HttpUrl
    path: Path = Path("a")
    data: pydantic.Json[list[int]]


class Charge(BaseModel):
    id: int = Field(alias="pk")
    provider_id: str = Field(alias="id")


class Swapped(BaseModel):
    a: Card = Field(alias="b")
    b: Twin = Field(alias="a")


class Doubled(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda cents: 2 * cents)]


@dataclass
class Parcel:
    order: Order
    payment: Card | Cash


@pydantic.dataclasses.dataclass
class Key:
    secret: SecretStr
    order: Order


def login():
    return Login(names=["ann"], Password=SecretStr("hunter2"), keys={"a": [SecretBytes(b"k")]}, cost=Decimal(3))


def tagged():
    made = login()
    made.tags.append("added in place")
    return made


def noted():
    order = Order(number=1)
    order._note = "private"
    return order


ORDER = Order(number=7, at=datetime(2030, 1, 1, tzinfo=UTC), extra={"a": [1.5]})


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Order, ORDER),
        (Order | None, None),
        (dict[int, list[Order | None]], {1: [ORDER, None]}),
        (list[Order | Card | int], [ORDER, Card(kind="card"), 1]),
        (Card | Cash, Cash()),
        (Annotated[Card | Cash, Field(discriminator="kind")], Cash()),
        (Payment, Payment(method=Cash())),
        (Parcel, Parcel(ORDER, Cash())),
        (Login, login()),
        (list[Login | int], [tagged()]),
        (RootModel[list[Login]], RootModel[list[Login]]([login()])),
        (RootModel[SecretStr], RootModel[SecretStr]("hunter2")),
        (SecretStr, SecretStr("hunter2")),
        (Open, Open(url="https://example.com/a", path="b", data="[1]", more={"a": 1})),
        (Key, Key(SecretStr("hunter2"), ORDER)),
        (Order, Order(number=7, at=datetime(2030, 1, 1, tzinfo=BERLIN))),
        (Order, Order(number=7, extra={1: (Decimal(1),)})),
        (tuple[Login, Key, Any], (login(), Key(SecretStr("hunter2"), ORDER), Decimal(1))),
        (Charge, Charge(pk=7, id="ch_1")),
        (list[Swapped], [Swapped(a=Twin(number=1), b=Card())]),
    ],
)
def test_a_model_arrives_whole(annotation, value):
    arrived = delivered(annotation, value)
    assert arrived == value
    assert looks(arrived) == looks(value)


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (NONE, ORDER, "has the type Order, but would arrive as dict"),
        (str, SecretStr("hunter2"), "has the type SecretStr, but would arrive as str"),
        (Order, {"number": 7}, "has the type dict, but would arrive as Order"),
        (Order, RushOrder(number=7), "has the type RushOrder, but would arrive as Order"),
        (Order | Twin, Twin(number=7), "has the type Twin, but would arrive as Order"),
        (Order, Order(number=7, extra=float("inf")), "JSON has no number inf"),
        (Order, noted(), "._note would arrive with another value"),
        (Order, changed(Order(number=1), number="hunter2"), "valid integer.* at `..number`"),
        (Doubled, Doubled(cents=1), ".cents would arrive with another value"),
    ],
)
def test_a_model_that_would_change_is_refused(annotation, value, text):
    with pytest.raises(TypeError, match=rf"echo\(\): argument value: .*{text}") as caught:
        delivered(annotation, value)
    assert "hunter2" not in str(caught.value)
    if annotation in (NONE, Order | Twin):  # A result then names its class.
        returning = signature_of(type(value), annotation)
        assert returning.result(returning.result_text(value)) == value
        return
    with pytest.raises(Fail, match=f"cannot be stored: .*{text}"):
        signature_of(NONE, annotation).result_text(value)


def test_a_call_from_another_language_is_validated_and_may_use_aliases():
    signature, stored = signature_of(Login), {"names": ["ann"], "Password": "hunter2", "cost": "3"}
    assert signature.arguments(call(stored))["value"].password.get_secret_value() == "hunter2"
    with pytest.raises(Mismatch, match=r"argument value: .* at `..cost`"):
        signature.arguments(call(stored | {"cost": "much"}))
    assert signature_of(Charge).arguments(call({"pk": 7, "id": "ch_1"})) == {"value": Charge(pk=7, id="ch_1")}


@pytest.mark.usefixtures("shadowq")
async def test_a_model_passes_through_a_chain():
    app, value = Worker(), login()
    echo = app.queue("q").task()(echo_of(Login, Login))
    job = echo.submit(echo.submit(value).output)
    assert await app.drain() == []
    assert job.result() == value
    assert job.result().model_fields_set == {"user", "password", "keys", "cost"}


def test_other_values_do_not_import_pydantic():
    program = (
        "import sys; from shadowq.worker.serialization import Signature;"
        "one = Signature('f', lambda value: 0); one.body(([1],), {}); one.shape(); print('pydantic' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"


def test_a_default_arrives_as_the_sender_had_it():
    before, after = (pydantic.create_model("Bill", vat=(int, vat)) for vat in (19, 7))
    body = json_text(signature_of(before).body((before(),), {}))
    arrived = signature_of(after).arguments(body)["value"]
    assert (arrived.vat, arrived.model_fields_set) == (19, set())
