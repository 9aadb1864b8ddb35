"""JSON does not name classes, so a union or a base class must not guess which one was sent."""

from dataclasses import dataclass
from datetime import date
from typing import Generic, Literal, TypeVar

import pytest
from knhk_mesh._values import Decoder
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, computed_field, model_validator
from test_python_functions import mesh as mesh
from test_python_values import sent


@dataclass
class Delete:
    path: str


@dataclass
class Read:
    path: str


@dataclass
class Preview(Read):
    pass


@dataclass
class ReadPart(Read):
    size: int


@dataclass
class Step:
    call: Delete | Read


@dataclass
class Stop:
    kind: Literal["stop"] = "stop"


@dataclass
class Start:
    kind: Literal["start"] = "start"


@dataclass
class Lenient:
    __pydantic_config__ = ConfigDict(extra="ignore")
    path: str


class LenientModel(BaseModel, extra="ignore"):
    path: str


class Order(BaseModel):
    count: int = Field(validation_alias=AliasChoices("count", "n"))
    file: Read | None = None

    @computed_field
    def double(self) -> int:
        return 2 * self.count


class Renaming(BaseModel):
    path: str

    @model_validator(mode="before")
    @classmethod
    def rename(cls, fields):
        return {"path": fields["file"]}


T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    items: list[T]


class Page(BaseModel, Generic[T]):
    item: T


def test_classes_with_the_same_json_are_refused_before_any_task(mesh):
    def tool(call: list[Delete | Read]):
        return call

    with pytest.raises(TypeError, match="Delete and Read have the same JSON"):
        mesh.work("q", tool)
    with pytest.raises(TypeError, match="Delete and Read have the same JSON"):
        mesh.submit("q", "a", returns=Delete | Read)
    assert mesh.tasks("q") == []


@pytest.mark.parametrize(
    ("value", "kind", "cause"),
    [
        (ReadPart("a", 5), Read, "Read has no field `size`"),
        ({"a": [ReadPart("a", 5)]}, dict[str, list[Read]], "Read has no field `size`"),
        ({"count": 1, "file": {"path": "a", "size": 5}}, Order, "Read has no field `size`"),
        ({"count": 1, "colour": "red"}, Order, "Order has no field `colour`"),
        ([Preview("a")], list[Read], "a Preview would arrive as a Read"),
        (Step(Read("a")), Step, "Step.call"),
        (date(2020, 1, 2), date | str, "same JSON"),
        ([date(2020, 1, 2)], list[str | date], "same JSON"),
        ([date(2020, 1, 2)], list[str] | list[date], "same JSON"),
        (Read("a"), dict | Read, "same JSON"),
        (Box([date(2020, 1, 2)]), Box[date | str], "same JSON"),
        (Page(item=date(2020, 1, 2)), Page[date | str], "same JSON"),
    ],
)
def test_a_value_that_could_be_another_is_refused(value, kind, cause):
    with pytest.raises(ValueError, match=cause):
        sent(value, kind)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ([Stop(), Start(), None], list[Start | Stop | None]),
        (Preview("a"), Preview),
        (Step(Delete("a")), Step),
        (Order(count=1, file=Read("a")), Order),
        ("2020-01-02", date | str),
        (["tomorrow", "1", 1, 1.5], list[date | int | float | str]),
        ([1, 2], list[int] | tuple[int, ...]),
        ({"other": 1}, Read | dict),
        (Box(["tomorrow", 1]), Box[date | int | str]),
        (Page(item=1), Page[int | str]),
    ],
)
def test_a_value_that_its_json_identifies_arrives(value, kind):
    assert sent(value, kind) == value


def test_a_class_may_say_that_it_takes_other_keys():
    assert sent(ReadPart("a", 5), Lenient) == Lenient("a")
    assert sent(ReadPart("a", 5), LenientModel) == LenientModel(path="a")
    assert sent({"n": 1}, Order).count == 1
    assert sent({"file": "a"}, Renaming).path == "a"


@pytest.mark.parametrize(
    ("line", "kind", "expected"),
    [
        ('"Hi"', str | None, '"Hi"'),
        ("null", str | None, "null"),
        ("[not JSON", str | None, "[not JSON"),
        ('"Hi"', bytes | None, b'"Hi"'),
        ("5", int | str, "5"),
        ("5", int | None, 5),
        ('{"path": "a", "column": 2}', Read | str, Read("a")),
    ],
)
def test_a_line_stays_a_text_if_the_annotation_allows_that(line, kind, expected):
    assert Decoder(kind)(line, None) == expected
