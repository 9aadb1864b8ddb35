"""The parts of a value that its JSON changes, unless an annotation restores them (ADR 0140).

The sender counts them, and the receiver refuses a value that has fewer.
"""

import dataclasses
import math
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeAlias

from pydantic import BaseModel
from pydantic_core import SchemaSerializer, core_schema, from_json, to_json

from ._objects import COLLECTIONS, Kind, class_name, fields_of
from ._trailer import Fragile

# What pydantic writes in the place of a secret.
MASK = b"**********"
# The most characters that name a place. Each takes eight bytes in a trailer.
MAX_PLACE = 60
SAFE = frozenset({str, int, bool, type(None)})
SERIALIZER = SchemaSerializer(core_schema.any_schema())
CHANGES = {
    "bytes": "{} has bytes, which would arrive as text: pass them alone, or as base64",
    "key": "{} has a key that would arrive as a text: use `str(key)`",
    "nan": "{} is infinite or NaN, which its model writes as null: give that "
    "`ser_json_inf_nan='constants'` (pydantic 2.5 lacks it)",
}

Place: TypeAlias = "tuple[Place, object] | None"
"""The place of the parent, and a key or an index in that."""


@dataclasses.dataclass(slots=True)
class Survey:
    parts: Fragile = dataclasses.field(default_factory=dict)
    subclasses: dict[str, str] = dataclasses.field(default_factory=dict)
    secret: str | None = None
    """The place of a secret."""

    def note(self, kind: str, place: Place, count: int = 1) -> None:
        before, first = self.parts.get(kind) or (0, _describe(place))
        self.parts[kind] = (before + count, first)

    def count(self, kind: str) -> int:
        return self.parts.get(kind, (0, ""))[0]


def of_sent(value: object, raw: bytes) -> Survey:
    """Raises `TypeError` if no annotation could restore `value` from its JSON `raw`."""
    found = _survey(value)
    if found.secret is not None and MASK in raw:
        raise TypeError(
            f"{found.secret} is a secret, which would arrive as asterisks. Other members can read "
            "what is sent, so keep the secret in the receiver's environment"
        )

    # Outside of models, the JSON has these numbers.
    if found.count("nan") and _survey(from_json(raw)).count("nan") >= found.count("nan"):
        del found.parts["nan"]
    return found


def describe_loss(sent: Fragile, received: object = None) -> str | None:
    """Names the first kind of part of which the value `received` has fewer."""
    found = _survey(received)
    for kind, (count, place) in sent.items():
        if kind in CHANGES and found.count(kind) < count:
            return CHANGES[kind].format(place)
    return None


def _survey(value: object) -> Survey:
    """`value` has JSON, so it has no cycle."""
    found = Survey()
    parts: list[tuple[Any, Place]] = [(value, None)]
    for part, place in parts:
        kind: Kind = type(part)
        if isinstance(part, COLLECTIONS):
            if isinstance(part, dict):
                _note_keys(found, part, place)
            parts += _children(part, place)
        elif isinstance(part, float):
            if not math.isfinite(part):
                found.note("nan", place)
        elif isinstance(part, bytes | bytearray):
            found.note("bytes", place)
        elif isinstance(part, BaseModel) or dataclasses.is_dataclass(kind):
            found.subclasses |= _bases_with_same_fields(kind)
            parts.append((_sent_fields(part), place))
        elif hasattr(part, "get_secret_value"):
            found.secret = found.secret or _describe(place)
    return found


def _children(parent: Any, place: Place) -> Iterator[tuple[object, Place]]:  # noqa: ANN401
    """The items of a collection that may be or have fragile parts."""
    if isinstance(parent, dict):
        items: Any = parent.items()
    elif len(parent) > 16 and _are_safe(parent):
        return
    elif isinstance(parent, set | frozenset):
        # A place must be the same in every process, and the order of a set is not.
        items = ((..., it) for it in parent)
    else:
        items = enumerate(parent)

    for step, item in items:
        if type(item) not in SAFE:
            yield item, (place, step)


def _are_safe(items: Collection[Any]) -> bool:
    """A fast path for long lists, such as embeddings and tokens."""
    if type(next(iter(items))) is float:
        # Only numbers have a sum.
        with suppress(TypeError, ValueError, OverflowError):
            return math.isfinite(sum(items))
    return set(map(type, items)) <= SAFE


def _note_keys(found: Survey, mapping: dict[object, object], place: Place) -> None:
    others = [key for key in mapping if not isinstance(key, str)]
    if not others:
        return

    found.note("key", place, len(others))
    if len(from_json(to_json(dict.fromkeys(mapping), fallback=str))) < len(mapping):
        raise TypeError(f"{_describe(place)} has two keys that are the same text in JSON")


def _sent_fields(record: object) -> object:
    """It lacks excluded fields, and has what the record's own serialisers make of the others."""
    # A set of records has no such form.
    with suppress(TypeError, ValueError):
        fields = SERIALIZER.to_python(record, by_alias=False, warnings=False)
        if type(fields) is not type(record):
            return fields
    return {name: it for name, it in (fields_of(record) or {}).items() if name[0] != "_"}


@lru_cache(maxsize=1024)
def _bases_with_same_fields(record: Kind) -> dict[str, str]:
    """The bases of a class that have the same JSON, each with the name of the class."""
    own, name = _field_names(record), class_name(record)
    bases = (it for it in record.__mro__[1:] if it is not BaseModel and _field_names(it) == own)
    return {class_name(it): name for it in bases if class_name(it) != name}


def _field_names(kind: Kind) -> set[str] | None:
    if issubclass(kind, BaseModel):
        return set(kind.model_fields)
    return {it.name for it in dataclasses.fields(kind)} if dataclasses.is_dataclass(kind) else None


def _describe(place: Place) -> str:
    steps = []
    while place is not None:
        place, step = place
        if step is not ...:
            steps.append(f".{step}" if isinstance(step, str) else f"[{step}]")

    path = "".join(reversed(steps)).removeprefix(".")
    return f"`{path[-MAX_PLACE:]}`" if path else "the value"
