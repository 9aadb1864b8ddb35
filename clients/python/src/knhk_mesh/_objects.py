"""Traverses and compares nested values. A record is a dataclass, a model or a named tuple."""

import copy
import dataclasses
import marshal
import math
import sys
import typing
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from numbers import Number
from typing import Any, TypeAlias

from pydantic import BaseModel

Kind: TypeAlias = Any
"""An annotation."""

SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
SAFE_SCALARS = SCALARS - {int}
PLAIN = SCALARS | {list, tuple, dict}
COLLECTIONS = (list, tuple, set, frozenset, deque, dict)
# JavaScript has a number for every integer up to this one.
MAX_SAFE_INTEGER = 2**53 - 1


def is_array(value: object) -> bool:
    # NumPy is optional, and a program that has an array has imported it.
    return isinstance(value, getattr(sys.modules.get("numpy"), "ndarray", ()))


def class_name(kind: type) -> str:
    """It has no module, because the sender or the receiver may know that as `__main__`."""
    return kind.__name__.partition("[")[0]


def fields_of(value: object) -> dict[str, object] | None:
    """The attributes of a record, or None for any other value."""
    if isinstance(value, BaseModel):
        declared = {name: vars(value).get(name) for name in type(value).model_fields}
        return declared | (value.model_extra or {}) | (value.__pydantic_private__ or {})
    if dataclasses.is_dataclass(value):
        return {it.name: getattr(value, it.name, None) for it in dataclasses.fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return dict(value._asdict())
    return None


@lru_cache(maxsize=1024)
def hints_of(record: Kind) -> dict[str, Kind]:
    if issubclass(record, BaseModel):
        return {name: field.annotation for name, field in record.model_fields.items()}
    return typing.get_type_hints(record)


def is_collection(value: object) -> bool:
    return isinstance(value, COLLECTIONS) and not hasattr(value, "_asdict")


def is_builtin(value: Any) -> bool:  # noqa: ANN401
    """Whether all its parts are buffers or of built-in types. `marshal` checks that in C."""
    try:
        # Version 2 keeps no table of references.
        marshal.dumps(value, 2)
    except ValueError:
        return False
    return True


def objects_in(value: object) -> list[object]:
    """The outermost parts that are no plain JSON, and unsafe integers. `value` has no cycle."""
    objects = []
    groups: list[Collection[Any]] = [(value,)]
    for group in groups:
        if len(group) > 16 and _has_only_safe_scalars(group):
            continue

        for part in group:
            kind = type(part)
            if kind in SAFE_SCALARS:
                continue
            if kind is dict:
                groups.append(part.values())
            elif kind is list or kind is tuple:
                groups.append(part)
            elif kind is not int or abs(part) > MAX_SAFE_INTEGER:
                objects.append(part)
    return objects


def parts_of(value: object, *, enters_records: bool = True) -> Iterator[Any]:
    """The value and all that is nested in it. Of the scalars, only unsafe integers come."""
    waiting: list[Collection[Any]] = [[value]]
    seen: set[int] = set()
    while waiting:
        group = waiting.pop()
        if len(group) > 16 and _has_only_safe_scalars(group):
            continue

        for part in group:
            if type(part) in SCALARS:
                if type(part) is int and abs(part) > MAX_SAFE_INTEGER:
                    yield part
                continue
            # An attribute that is not sent may refer back to its parent.
            if id(part) in seen:
                continue
            seen.add(id(part))
            yield part

            if isinstance(part, dict):
                waiting += (part.keys(), part.values())
            elif is_collection(part):
                waiting.append(part)
            elif enters_records and (fields := fields_of(part)):
                waiting.append(fields.values())


def _has_only_safe_scalars(group: Collection[Any]) -> bool:
    """A fast path for long lists, such as embeddings and tokens."""
    kinds = set(map(type, group))
    if kinds == {int}:
        # No item exceeds the norm, which is faster than `min` and `max`.
        with suppress(OverflowError):
            return math.hypot(*group) < MAX_SAFE_INTEGER / 2
    return kinds <= SAFE_SCALARS


def is_same(sent: Any, got: Any) -> bool:  # noqa: ANN401
    """Like `==`, but it compares arrays by their items, and NaN equals NaN."""
    if is_array(sent):
        return is_array(got) and sent.shape == got.shape and is_same(sent.tolist(), got.tolist())
    if hasattr(sent, "tolist") and not isinstance(sent, float | str):
        # A scalar of NumPy equals a number, but a tensor is no list.
        items = got.tolist() if hasattr(got, "tolist") else got
        return not isinstance(got, list) and is_same(sent.tolist(), items)

    # With an array inside, `==` raises an error, or takes an array of one item for a list.
    with suppress(Exception):
        if (sent == got) is True and not any(map(is_array, parts_of(sent))):
            return True
    if isinstance(sent, Number) and sent != sent:
        return isinstance(got, Number) and got != got

    if isinstance(sent, float | str):
        return isinstance(got, float | int | str) and bool(sent == got)
    if isinstance(sent, dict) and isinstance(got, dict):
        return sent.keys() == got.keys() and all(is_same(sent[key], got[key]) for key in sent)
    if isinstance(sent, Iterator):
        return True
    if type(sent) is not type(got):
        return False
    if isinstance(sent, list | tuple | deque):
        return len(sent) == len(got) and all(map(is_same, sent, got))
    if fields_of(sent) is not None:
        return not changed_fields(sent, got)
    # Such an object, as a lock in a private attribute, is not even equal to its copy.
    kind: Any = type(sent)
    return kind.__eq__ is object.__eq__ and not isinstance(sent, Enum)


def changed_fields(sent: object, got: object) -> list[str]:
    before, after = fields_of(sent) or {}, fields_of(got) or {}
    names = list(before | after)
    if dataclasses.is_dataclass(sent):
        names = [it.name for it in dataclasses.fields(sent) if it.compare]

    changed = []
    for name in names:
        value: Any = before.get(name, ...)
        if hasattr(value, "tolist") and _asks_for_list(type(sent), name):
            value = value.tolist()
        if not is_same(value, after.get(name, ...)):
            changed.append(name)
    return changed


def _asks_for_list(record: Kind, name: str) -> bool:
    hint = hints_of(record).get(name)
    return list in (hint, *map(typing.get_origin, (hint, *typing.get_args(hint))))


def has_random_order(value: object) -> bool:
    """The hash of a text differs from process to process, and that of a number does not."""
    if not isinstance(value, set | frozenset):
        return False
    return not all(isinstance(it, int | float) and not isinstance(it, Enum) for it in value)


class _SortedSet(set[object]):
    order: list[object]

    def __iter__(self) -> Iterator[object]:
        return iter(self.order)


class _SortedFrozenSet(frozenset[object]):
    order: list[object]

    def __iter__(self) -> Iterator[object]:
        return iter(self.order)


def with_sorted_sets(value: Any, key: Callable[[object], bytes]) -> object:  # noqa: ANN401
    """A copy to serialise, whose sets have the same order in every process."""
    if type(value) in SCALARS or not any(map(has_random_order, parts_of(value))):
        return value

    if isinstance(value, dict):
        copied = copy.copy(value)
        for name, item in value.items():
            copied[name] = with_sorted_sets(item, key)
        return copied

    if isinstance(value, list | tuple | set | frozenset | deque):
        items = [with_sorted_sets(it, key) for it in value]
        if isinstance(value, set | frozenset):
            # It stays a set, because the serialiser of a model expects one.
            ordered = _SortedSet(items) if isinstance(value, set) else _SortedFrozenSet(items)
            ordered.order = sorted(items, key=key)
            return ordered
        if hasattr(value, "_make"):
            return value._make(items)
        return type(value)(items) if type(value) in COLLECTIONS else items

    record = copy.copy(value)
    for name, item in (fields_of(value) or {}).items():
        if not isinstance(record, BaseModel) or name in vars(record):
            # The record may be frozen.
            object.__setattr__(record, name, with_sorted_sets(item, key))
        elif record.model_extra and name in record.model_extra:
            record.model_extra[name] = with_sorted_sets(item, key)
    return record
