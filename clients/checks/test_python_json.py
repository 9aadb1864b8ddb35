"""JSON arrives unchanged where its annotation builds no class."""

import json
import typing
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from datetime import date
from typing import Literal

import pytest
from knhk_mesh._values import Decoder
from pydantic import VERSION, BaseModel, ConfigDict
from test_python_values import sent
from typing_extensions import TypedDict


class Part(TypedDict):
    type: Literal["text"]
    text: str


class Message(TypedDict):
    role: str
    content: str | Iterable[Part]


class StandardMessage(typing.TypedDict):
    role: str
    content: str | Iterable[Part]


class Tree(TypedDict, total=False):
    default: "Iterable[Tree]"


class Closed(TypedDict):
    __pydantic_config__ = ConfigDict(extra="forbid")
    n: int


class Event(TypedDict):
    days: Iterable[date]


@dataclass
class Chat:
    messages: list[Message]


class Request(BaseModel):
    messages: list[Message]


MESSAGES = [
    {"content": "hi", "role": "user", "name": "ada"},
    {"role": "user", "content": [{"text": "hi", "type": "text", "cache_control": {"ttl": "5m"}}]},
]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (MESSAGES, list[Message]),
        (MESSAGES, list[StandardMessage]),
        (MESSAGES, Iterable[Message] | None),
        ({"a": MESSAGES}, dict[str, Iterable[Message]]),
        ({"default": [{"default": []}, {"default": None}]}, Tree),
        ([[1], [2]], Iterable[Iterable[int]]),
        ("text", Iterable[str]),
        ({"a": 1}, Iterable),
    ],
)
def test_it_arrives_as_it_was_sent(value, kind):
    assert json.dumps(sent(value, kind)) == json.dumps(value)


def test_it_also_does_from_a_command():
    text = json.dumps(MESSAGES)
    assert json.dumps(Decoder(list[Message])(text, None)) == text


def test_it_also_does_inside_a_dataclass():
    assert sent(Chat(MESSAGES), Chat).messages == MESSAGES


@pytest.mark.skipif(VERSION.startswith(("2.11.", "2.12.")), reason="a model keeps its validator")
def test_it_also_does_inside_a_model():
    assert sent([{"messages": MESSAGES}], list[Request])[0].messages == MESSAGES
    content = sent(Request(messages=MESSAGES), Request).messages[1]["content"]
    assert content == [{"type": "text", "text": "hi"}]


def test_classes_inside_it_are_still_built():
    event = {"days": [date(2020, 1, 2)], "more": 1}
    assert sent(event, Event) == event
    assert next(sent([1], Generator[int, None, None])) == 1


@pytest.mark.parametrize(
    ("value", "kind"),
    [({"role": "user"}, Message), (["a"], Iterable[int]), ({"n": 1, "more": 2}, Closed)],
)
def test_what_does_not_fit_is_still_refused(value, kind):
    with pytest.raises(ValueError):
        sent(value, kind)
