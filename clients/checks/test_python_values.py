"""A value arrives equal, or there is an error."""

import array
import json
import math
import os
import subprocess
import sys
import threading
from dataclasses import dataclass
from typing import Annotated, Any, Generic, NamedTuple, Protocol, TypedDict, TypeVar

import numpy
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import NewTask, TaskFailed
from knhk_mesh._payloads import to_data
from knhk_mesh._trailer import Trailer
from knhk_mesh._values import JSON, Decoder, encode, encode_body, encode_checkpoint, encode_plain
from numpy.typing import ArrayLike, NDArray
from pydantic import (
    VERSION,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    PrivateAttr,
    SecretStr,
    field_validator,
)
from pydantic_core import to_json
from test_python import fails
from test_python_functions import Point, worker
from test_python_functions import mesh as mesh

T = TypeVar("T")
NEWER_PYDANTIC = pytest.mark.skipif(VERSION.startswith("2.5."), reason="it cannot serialise this")


class Request(BaseModel):
    max_tokens: int = Field(16, serialization_alias="maxTokens")


class Incoming(BaseModel):
    max_tokens: int = Field(16, validation_alias="maxTokens")


class Login(BaseModel):
    word: SecretStr


class Score(BaseModel):
    logprob: float | None = None


class ExactScore(Score):
    model_config = ConfigDict(ser_json_inf_nan="constants")
    _lock: object = PrivateAttr(default_factory=threading.Lock)


class Doubled(BaseModel):
    n: int
    double = field_validator("n")(lambda n: 2 * n)


class Image(BaseModel, arbitrary_types_allowed=True):
    pixels: numpy.ndarray


@dataclass
class Loose:
    anything: Any


@dataclass
class Box(Generic[T]):
    item: T


@dataclass(frozen=True)
class Page:
    at: Point
    vector: numpy.ndarray
    mask: numpy.ndarray | None = None


class Pair(NamedTuple):
    name: str
    vector: numpy.ndarray


class Options(TypedDict):
    n: int


class HasLength(Protocol):
    def __len__(self): ...


class Name(str):
    pass


def sent(value, kind):
    raw, media_type = encode(value)
    return Decoder(kind)(to_data(raw), media_type)


@pytest.mark.parametrize(
    ("value", "cause", "unannotated"),
    [
        (Request(max_tokens=900), "Request.max_tokens", {"maxTokens": 900}),
        (Incoming(maxTokens=900), "Incoming.max_tokens", {"max_tokens": 900}),
        (Doubled(n=1), "Doubled.n", {"n": 2}),
        (Loose((1, 2)), "Loose.anything", {"anything": [1, 2]}),
        (Loose(numpy.ones(1)), "Loose.anything", {"anything": [1]}),
        (array.array("d", [1]), "array.array", [1]),
        (numpy.array([1, "a"], dtype=object), "dtype", [1, "a"]),
    ],
)
def test_a_change_is_refused_only_where_the_class_is_the_annotation(value, cause, unannotated):
    for outer, kind in [(value, type(value)), ({"a": [value]}, dict[str, list[type(value)]])]:
        with pytest.raises(ValueError, match=cause):
            sent(outer, kind)
    assert sent(value, None) == sent(value, type(unannotated)) == unannotated
    assert json.loads(encode(value)[0]) == unannotated


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ({"logins": [Login(word="made up")]}, r"`logins\[0\].word` is a secret"),
        pytest.param(SecretStr("made up"), "secret", marks=NEWER_PYDANTIC),
        ({"names": {1: "a", "1": "b"}}, "`names` has two keys"),
    ],
)
def test_the_sender_refuses_what_no_annotation_could_restore(value, cause):
    for encoder in (encode, encode_plain, encode_checkpoint):
        with pytest.raises(TypeError, match=cause):
            encoder(value)


@pytest.mark.parametrize(
    ("value", "cause", "exact"),
    [
        ({"image": b"PNG"}, "`image` has bytes", dict[str, bytes]),
        ({"a": [0.5] * 20 + [b"x"]}, r"`a\[20\]` has bytes", dict[str, list[float | bytes]]),
        ({"pages": {1: "a"}}, "`pages` has a key", dict[str, dict[int, str]]),
        (Box({1: b"a"}), "`item.*` has", Box[dict[int, bytes]]),
        ({"a": Score(logprob=-math.inf)}, "`a.logprob` is infinite", None),
    ],
)
def test_what_json_changes_needs_its_exact_annotation(value, cause, exact):
    for kind in (None, dict, dict[str, Any]):
        with pytest.raises(ValueError, match=cause):
            sent(value, kind)
    for encoder in (encode_plain, encode_checkpoint):
        with pytest.raises(TypeError, match=cause):
            encoder(value)
    if exact:
        assert sent(value, exact) == value


def test_what_a_model_does_not_send_is_not_refused():
    class Account(BaseModel):
        word: SecretStr = Field(exclude=True)
        image: Annotated[bytes, PlainSerializer(lambda it: it.hex())]
        note: str = "**********"

    got = sent(Account(word="made up", image=b"\xff"), None)
    assert got == {"image": "ff", "note": "**********"}


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Request(), Request),
        (Box(Point(1, 2)), Box[Point]),
        ({"n": 1}, Options),
        ([{"n": 1}, None], list[Options | None]),
        ([1], HasLength),
        (Name("a"), Name),
        (bytearray(b"a"), bytearray),
        (numpy.float32(0.1), numpy.float32),
        ([1, 2], numpy.ndarray | list[int]),
        ([1, 2], ArrayLike),
        ("1", numpy.ndarray | int | str),
        (None, numpy.ndarray | None),
        ({}, dict[str, array.array]),
        (Loose("**********"), Loose),
    ],
)
def test_what_json_keeps_is_not_refused(value, kind):
    assert sent(value, kind) == value


def test_a_field_that_is_annotated_as_a_list_takes_an_array():
    @dataclass
    class Embedding:
        vector: list[float]

    assert sent(Embedding(numpy.ones(2, "float32")), Embedding) == Embedding([1, 1])


@NEWER_PYDANTIC
def test_the_remedies_work():
    assert sent(Request(max_tokens=900), Incoming).max_tokens == 900
    assert sent(ExactScore(logprob=-math.inf), ExactScore).logprob == -math.inf
    assert math.isnan(sent(ExactScore(logprob=math.nan), ExactScore).logprob)


@pytest.mark.parametrize(
    "vector",
    [
        numpy.array([[0.1, math.nan], [math.inf, 2]], dtype="float32"),
        numpy.array([1, 2**64 - 1], dtype="uint64"),
        numpy.zeros((0, 3), dtype="uint8"),
        numpy.array(1.5),
        numpy.array(["a", "bc"]),
        pytest.param(numpy.array([1 + 2j]), marks=NEWER_PYDANTIC),
        numpy.array(["2020-01-02"], dtype="datetime64[ns]"),
    ],
)
def test_an_array_keeps_its_items_its_shape_and_its_dtype(vector):
    page = sent(Page(Point(1, 2), vector, numpy.array([True])), Page)
    assert (page.at, page.mask.dtype) == (Point(1, 2), bool)
    pair, by_number = sent(Pair("a", vector), Pair), sent({1: vector}, dict[int, NDArray])
    for got in (sent(vector, numpy.ndarray), page.vector, pair.vector, by_number[1]):
        assert type(got) is numpy.ndarray
        numpy.testing.assert_array_equal(got, vector, strict=True)


def test_a_list_becomes_an_array_only_if_it_fits():
    assert sent([0.1], NDArray[numpy.float32]).dtype == "float32"
    assert Decoder(numpy.ndarray)("[1, 2] \t", None).tolist() == [1, 2]
    assert sent(Image(pixels=numpy.ones(2, "uint8")), Image).pixels.dtype == "uint8"
    for misfit in ([1.5], [300], [1, "a"], [[1], [1, 2]], [None], {"a": 1}, "text"):
        with pytest.raises(ValueError):
            sent(misfit, NDArray[numpy.uint8])


def test_sets_have_the_same_bytes_in_every_process_and_numpy_is_not_imported():
    code = """
import sys, pydantic
from knhk_mesh._values import encode_body
class Tags(pydantic.BaseModel, frozen=True):
    tags: frozenset[str]
print(encode_body([{"a": set("abcdef")}, Tags(tags=set("abcdef"))], has_id=True)[0].decode())
assert "numpy" not in sys.modules
"""
    env = os.environ | {"PYTHONPATH": str(ROOT / "clients/python/src"), "PYTHONHASHSEED": "1"}
    printed = subprocess.check_output([sys.executable, "-B", "-Werror", "-c", code], env=env)
    assert json.loads(printed) == [{"a": list("abcdef")}, {"tags": list("abcdef")}]


def test_arguments_and_results_are_both_checked(ada, mesh):
    def tokens(request: Request):
        return Request(max_tokens=request.max_tokens + 1)

    with worker(ada, "q", tokens):
        with pytest.raises(TaskFailed, match="Request.max_tokens"):
            mesh.submit("q", Request(max_tokens=900)).result(PATIENCE)
        with pytest.raises(ValueError, match="Request.max_tokens"):
            mesh.submit("q", Request(), returns=Request).result(PATIENCE)
        assert mesh.submit("q", Request()).result(PATIENCE) == {"maxTokens": 17}


def test_sorting_a_set_does_not_lose_the_items_of_an_iterator():
    body, *_ = encode_body([{"a"}, (it for it in (1, 2))], has_id=True)
    assert body == b'[["a"],[1,2]]'


def test_plain_json_gets_no_more_than_a_newline_for_a_long_integer():
    for number, end in [(2**53, b""), (2**60, b"\n"), (-(2**60), b"\n"), (10**400, b"")]:
        for value in (number, {"a": [0] * 20 + [number]}, Loose(number), [Loose([number])]):
            assert encode(value)[0] == to_json(value) + end


def test_a_batch_from_a_client_without_trailers_and_sorted_sets_can_be_resumed(ada, mesh):
    items = [numpy.ones(size, "float32") for size in (2, 20_000)]
    items += [[2**60], {(it, it) for it in range(20)}, numpy.ones(3, "float32")]
    bodies = [to_json(it, fallback=numpy.ndarray.tolist) for it in items[:-1]]
    mesh.add_tasks("q", [NewTask(it, media_type=JSON) for it in bodies], batch="b")
    with worker(ada, "q", len):
        for _ in range(2):
            assert list(mesh.map("q", items, batch="b")) == [2, 20_000, 1, 20, 3]
        assert mesh.submit("q", items[0], id="b-1").result(PATIENCE) == 2
        with fails("conflict"):
            list(mesh.map("q", items[2:], batch="b"))


def test_a_batch_whose_trailers_lack_the_fragile_parts_can_be_resumed(ada, mesh):
    def size(item: dict[int, numpy.ndarray]):
        return len(item[1])

    item = {1: numpy.ones(2, "float32")}
    stored = b'{"1":[1.0,1.0]}' + Trailer(arrays={"*": ("float32", [])}).as_whitespace()
    mesh.add_tasks("q", [NewTask(stored, media_type=JSON)], batch="b")
    with worker(ada, "q", size):
        assert list(mesh.map("q", [item], batch="b")) == [2]


def test_task_run_prints_each_result_as_a_line(ada):
    (ada.home / "list").write_text('1\n2\nnull\n[3]\n"a"\n"b"\n')
    with worker(ada, "q", json.loads):
        assert ada.run("task", "run", "q", "--from", "list").stdout == "1\n2\n[3]\na\nb\n"
