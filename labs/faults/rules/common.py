"""What the rules share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from ..history import Call

Item = TypeVar("Item")
Key = TypeVar("Key")
Violations = Iterator[tuple[str, str]]


def grouped(items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def told(call: Call) -> str:
    what = " ".join(filter(None, [call.op, call.name, f"#{call.token}"]))
    return f"{what} at {call.node}, {call.began:.2f} to {call.ended:.2f} s ({call.code})"
