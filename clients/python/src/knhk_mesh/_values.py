"""Converts the arguments and results of functions to bytes with a media type, and back.

A value arrives equal, or is refused. Only the sender can tell whether JSON keeps the value, and
only the receiver has the annotation. So the sender reads its own JSON back, and names what changes
in a trailer (ADR 0140).
"""

import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache, partial
from numbers import Integral
from operator import is_
from types import GenericAlias
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, from_json, to_json

from . import _arrays, _fragile, _misreads, _objects, _schemas
from ._builder import Builder, adapter_for, needs_builder
from ._client import ENCODER
from ._fragile import MASK
from ._objects import Kind, class_name, hints_of
from ._trailer import EXACT_INTEGERS, NO_TRAILER, Fragile, Layouts, Trailer, trailer_of
from .models import Data, as_bytes

TEXT, BYTES, JSON = "text/plain", "application/octet-stream", "application/json"
BINARY = (bytes, bytearray, memoryview)
# Only this part of its message tells that pydantic has failed on bytes that are not text.
NOT_TEXT = "utf-8"
# In JSON that is translated like this, a plain search finds the integers with 16 digits or more.
NUMBER_SHAPES, LONG_INTEGER = bytes.maketrans(b"123456789[:-", b"000000000,,,"), b"," + b"0" * 16
CHANGE_HELP = (
    "Give a field one `alias` for both directions, allow infinity and NaN with "
    "`ser_json_inf_nan='constants'` (pydantic 2.5 lacks it), "
    "and annotate a field with the exact class of its value. "
    "Excluded fields and private attributes are not sent, and validators run again. "
    "To get the fields that are sent, annotate the value as `dict`"
)


def _as_list(value: object) -> object:
    """Arrays of NumPy and PyTorch become lists."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"a {type(value).__name__} is no text, bytes, JSON, dataclass or model")
    return value.tolist()


def _note_array(arrays: list[object], value: object) -> object:
    arrays.append(value)
    return _as_list(value)


def _to_json(value: object, fallback: Callable[[object], object] = _as_list) -> bytes:
    try:
        return to_json(value, fallback=fallback)
    except PydanticSerializationError as error:
        has_bytes = NOT_TEXT in str(error)
        hint = "; JSON has no bytes: pass them alone, or as base64" if has_bytes else ""
        raise TypeError(f"{error}{hint}") from None


@dataclass(slots=True)
class Encoded:
    raw: bytes
    media_type: str | None


class Body(NamedTuple):
    """An argument. A stored task may have an earlier form of the same value."""

    raw: bytes
    media_type: str
    unmarked: bytes
    """Its trailer lacks `fragile` and `subclasses`, as in release 0.1.6. Subtask ids use it."""
    bare: bytes
    """It has no trailer, and its sets are not sorted, as in release 0.1.3."""

    @property
    def former(self) -> list[bytes]:
        return [it for it in dict.fromkeys([self.unmarked, self.bare]) if it != self.raw]


def encode(value: object) -> tuple[bytes, str]:
    body = _encode(value)
    return body.raw, body.media_type


def _encode(value: object) -> Body:
    if isinstance(value, str):
        raw = value.encode()
        return Body(raw, TEXT, raw, raw)
    if isinstance(value, BINARY):
        raw = bytes(value)
        return Body(raw, BYTES, raw, raw)

    kind: Kind = type(value)
    if kind in _objects.SCALARS:
        is_long = isinstance(value, int) and abs(value) > _objects.MAX_SAFE_INTEGER
        bare = to_json(value)
        raw = bare + (_trailer_for(value) if is_long else b"")
        return Body(raw, JSON, raw, bare)

    arrays: list[object] = []
    raw = unmarked = bare = _to_json(value, partial(_note_array, arrays))
    found = _fragile.of_sent(value, bare)
    if arrays or not _is_kept(value, bare):
        raw = unmarked = bare + _trailer_for(value)
    if found.parts or found.subclasses:
        trailer = trailer_of(unmarked).model_copy()
        trailer.fragile = dict(sorted(found.parts.items()))
        trailer.subclasses = dict(sorted(found.subclasses.items()))
        raw = bare + trailer.as_whitespace()
    return Body(raw, JSON, unmarked, bare)


def encode_body(value: object, *, has_id: bool) -> Body:
    """A task with an id may be added again, so it needs the same body in every process."""
    body = _encode(value)
    if body.media_type != JSON or not has_id or b"[" not in body.bare:
        return body

    parts = list(_objects.parts_of(_objects.objects_in(value)))
    # An iterator is exhausted by now.
    can_repeat = not any(isinstance(it, Iterator) for it in parts)
    if can_repeat and any(map(_objects.has_random_order, parts)):
        # A cycle, or an item that only its model can serialise, leaves the sets as they are.
        with suppress(RecursionError, TypeError):
            ordered, end = _to_json(_objects.with_sorted_sets(value, _to_json)), len(body.bare)
            raw, unmarked = ordered + body.raw[end:], ordered + body.unmarked[end:]
            return Body(raw, JSON, unmarked, body.bare)
    return body


def _refuse_fragile(parts: Fragile) -> None:
    """For a value that is read without an annotation, whoever reads it."""
    if parts and (loss := _fragile.describe_loss(parts)):
        raise TypeError(loss)


def encode_checkpoint(value: object) -> Encoded:
    # Sets are sorted as in the items of subtasks, so that those keep their ids.
    body = encode_body(value, has_id=True)
    if body.media_type == JSON:
        _refuse_fragile(trailer_of(body.raw).fragile)
    return Encoded(body.unmarked, body.media_type)


def encode_json(value: object) -> bytes:
    """The JSON of a value, without a trailer."""
    raw = _to_json(value)
    _refuse_fragile(_fragile.of_sent(value, raw).parts)
    return raw


def encode_plain(value: object) -> str | bytes:
    """A shared value, a member of a set or a message: a text, bytes, or else the text of JSON."""
    if isinstance(value, str):
        return value
    if isinstance(value, BINARY):
        return bytes(value)

    try:
        # Members are compared as bytes, so plain JSON keeps the exact form of `json`.
        text = ENCODER.encode(value)
    except TypeError:
        return encode_json(value).decode()
    _refuse_fragile(_fragile.of_sent(value, text.encode()).parts)
    return text


def plain_bytes(value: object) -> bytes:
    """The body or result of a task without a media type. None stands for an empty one."""
    return b"" if value is None else as_bytes(encode_plain(value))


def encode_result(value: object, body_type: str | None, is_loop: bool = True) -> Encoded:
    if body_type:
        return Encoded(*encode(value))
    if value is None or isinstance(value, (str, *BINARY)):
        return Encoded(plain_bytes(value), None)

    # `task run` prints JSON as a line, and a result without a type as it is.
    if not is_loop:
        return Encoded(plain_bytes(value), JSON)
    raw = _to_json(value)
    parts = _fragile.of_sent(value, raw).parts
    # The caller is a command, for which each key is a text.
    parts.pop("key", None)
    _refuse_fragile(parts)
    return Encoded(raw, JSON)


def _is_kept(value: Any, raw: bytes) -> bool:  # noqa: ANN401
    """Whether quick tests show that a value without arrays needs no trailer after its JSON."""
    kind: Kind = type(value)
    if kind is list and value and type(value[0]) is float and not _objects.objects_in(value):
        # An embedding has so many digits that a search in them would take longer.
        return True
    # Backwards, the search compares the rare comma first.
    if (b"," + raw).translate(NUMBER_SHAPES).rfind(LONG_INTEGER) >= 0:
        return kind in _objects.PLAIN and not _objects.objects_in(value)
    if kind not in _objects.PLAIN:
        return _reads_back(value, kind, raw)
    if _objects.is_builtin(value):
        return True

    # All objects of one class are read back in one call.
    by_class: dict[Kind, list[object]] = {}
    for part in _objects.objects_in(value):
        by_class.setdefault(type(part), []).append(part)
    for item, parts in by_class.items():
        is_whole = kind is list and len(parts) == len(value) and all(map(is_, parts, value))
        if not _reads_back(parts, GenericAlias(list, item), raw if is_whole else _to_json(parts)):
            return False
    return True


def _reads_back(value: object, kind: Kind, raw: bytes) -> bool:
    try:
        adapter = _decoder_for(kind).adapter
        return adapter is not None and (value == adapter.validator.validate_json(raw)) is True
    except Exception:
        # `_trailer_for` deals with the errors of validators and comparisons.
        return False


def _trailer_for(value: object) -> bytes:
    parts = list(_objects.parts_of(value))
    layouts: Layouts = {}
    # An array in a field that is not sent need not have JSON.
    with suppress(PydanticSerializationError):
        layouts = _arrays.layouts_of([it for it in parts if _objects.is_array(it)])

    # Sorted, because the items of a set come in another order in each process.
    changed = dict(sorted(_changes(value, layouts), reverse=True))
    if layouts or changed:
        return Trailer(arrays=layouts, changed=changed).as_whitespace()
    return EXACT_INTEGERS if any(map(_has_long_integer, parts)) else b""


def _has_long_integer(part: Any) -> bool:  # noqa: ANN401
    """Whether TypeScript could take it for one of its own numbers, and so change its digits."""
    if _objects.is_array(part) and part.dtype.kind in "iu":
        limit = _objects.MAX_SAFE_INTEGER
        return bool((part > limit).any() or (part < -limit).any())
    if not isinstance(part, Integral) or abs(number := int(part)) >= 10**21:
        return False
    is_exact, prints_alike = float(number) == number, Decimal(repr(float(number))) == number
    return is_exact != prints_alike


def _changes(value: object, layouts: Layouts) -> Iterator[tuple[str, str]]:
    """The classes in `value` that read another value from their JSON, each with a field."""
    for part in _objects.parts_of(value, enters_records=False):
        if _objects.is_collection(part) or isinstance(part, int) or hasattr(part, "tolist"):
            continue

        kind: Kind = type(part)
        try:
            copy = _decoder_for(kind).convert(_to_json(part), JSON, layouts)
            if _objects.is_same(part, copy):
                continue
            names = _objects.changed_fields(part, copy) or [""]
            hints = hints_of(kind) if getattr(kind, "__parameters__", ()) else {}
        except Exception:
            # A receiver with this annotation gets the same error, and others need none.
            continue

        for name in names:
            hint = hints.get(name)
            if isinstance(hint, typing.TypeVar) or getattr(hint, "__parameters__", None):
                # Only the receiver's annotation says what the field of a generic class holds.
                yield from _changes(getattr(part, name), layouts)
            else:
                yield class_name(kind), name


@lru_cache(maxsize=1024)
def _decoder_for(kind: Kind) -> "Decoder":
    return Decoder(kind)


def decode(data: Data, media_type: str | None) -> Any:  # noqa: ANN401
    if media_type == JSON:
        return from_json(data)
    return as_bytes(data) if media_type == BYTES else data


class Decoder:
    """Decodes to a type such as a dataclass. It raises `ValueError` for what does not fit."""

    def __init__(self, kind: Kind = None) -> None:
        self._kind = None if kind in (Any, object) else kind
        self.adapter, self._describes_json = (
            (None, False) if self._kind is None else adapter_for(kind)
        )
        self._builder = Builder()
        self._check = _misreads.Check(self._kind, self._builder)

    def __call__(self, data: Data, media_type: str | None) -> Any:  # noqa: ANN401
        if media_type != JSON:
            if self._kind is None:
                return decode(data, media_type)
            if self._kind is str and isinstance(data, str):
                return data
            return self.convert(data, media_type, {})

        trailer = trailer_of(data)
        if self._kind is None:
            value = from_json(data)
        else:
            value = self.convert(data, media_type, trailer.arrays)
            # Most values have neither a trailer nor a secret.
            if trailer is not NO_TRAILER or not isinstance(data, str) or "*" in data:
                _refuse_changes(value, trailer)
            self._check(value, data, trailer.arrays)

        if trailer.fragile and (loss := _fragile.describe_loss(trailer.fragile, value)):
            raise ValueError(f"{loss}. An annotation with the exact type keeps bytes and keys")
        return value

    def convert(self, data: Data, media_type: str | None, layouts: Layouts) -> object:
        """Makes a value of the type, also if that differs from what was sent."""
        if self.adapter is not None:
            try:
                if media_type == JSON:
                    return self._as_sent(self.adapter.validator.validate_json(data), data)
                return self._validate(self.adapter, data, media_type)
            except (ValidationError, NotImplementedError) as error:
                if not needs_builder(error):
                    raise

        try:
            return self._builder.build(self._kind, decode(data, media_type), layouts)
        except ValueError:
            if media_type is not None:
                raise
        return self._builder.build(self._kind, from_json(data), layouts)

    def _as_sent(self, value: object, data: Data) -> object:
        return _schemas.as_sent(value, from_json(data)) if self._describes_json else value

    def _validate(self, adapter: TypeAdapter[Any], data: Data, media_type: str | None) -> object:
        if media_type is not None or self._kind in (str, bytes):
            return adapter.validate_python(decode(data, media_type))

        # Commands and `add_task` send JSON as a text without a type. So a line stays as it is if
        # the annotation allows that, unless it is a list or an object that fits too.
        is_structured = as_bytes(data[:64]).lstrip()[:1] in (b"{", b"[")
        unchanged = _unchanged(adapter, data)
        if unchanged is not None and not is_structured:
            return unchanged

        try:
            return self._as_sent(adapter.validate_json(data), data)
        except ValidationError:
            if is_structured and unchanged is None:
                raise
        return adapter.validate_python(data)


def _unchanged(adapter: TypeAdapter[Any], data: Data) -> Data | None:
    """The text or else the bytes of `data`, if the annotation takes them as they are."""
    for form in (data, as_bytes(data)):
        with suppress(ValidationError):
            value = adapter.validate_python(form, strict=True)
            if type(value) is type(form) and value == form:
                return form
    return None


def _refuse_changes(value: object, trailer: Trailer) -> None:
    parts = list(_objects.parts_of(value))
    for part in parts:
        if hasattr(part, "get_secret_value") and part.get_secret_value() in (MASK.decode(), MASK):
            raise ValueError(
                "a secret has arrived as asterisks, because pydantic does not serialise it. Other "
                "members can read tasks, so keep the secret in the receiver's environment"
            )

    for name in (class_name(type(it)) for it in parts):
        if name in trailer.changed:
            place = f"{name}.{trailer.changed[name]}" if trailer.changed[name] else f"a {name}"
            raise ValueError(f"{place} would differ from what was sent. {CHANGE_HELP}")

    for part in _objects.parts_of(value, enters_records=False):
        if sent := trailer.subclasses.get(name := class_name(type(part))):
            raise ValueError(f"a {sent} would arrive as a {name}: annotate it as {sent}")


def signature_of(
    function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Since Python 3.14, an annotation may name a class that only type checkers import."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(
            function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
        )
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def argument_type(function: Callable[..., object], is_list: bool) -> object:
    """The annotation of the first parameter, or that of its items. None if there is none."""
    try:
        first = next(iter(signature_of(function).parameters.values()))
    except (ValueError, StopIteration):
        return None
    kind = None if first.annotation is inspect.Parameter.empty else first.annotation
    if kind is not None:
        kind = _resolve(function, kind)
    if not is_list:
        return kind
    origin = typing.get_origin(kind)
    is_sequence = isinstance(origin, type) and issubclass(list, origin) and origin is not object
    items: Sequence[object] = typing.get_args(kind) if is_sequence else ()
    return items[0] if items else None


def _resolve(function: Callable[..., object], annotation: object) -> object:
    """Evaluates an annotation that is a text, or has one, where the function was defined."""
    inner = inspect.unwrap(getattr(function, "func", function))
    names = getattr(inner, "__globals__", None) or getattr(type(inner).__call__, "__globals__", {})
    holder = type("Holder", (), {"__annotations__": {"value": annotation}})
    try:
        return typing.get_type_hints(holder, names, {}, include_extras=True)["value"]
    except NameError as error:
        raise TypeError(f"the annotation {annotation!r} needs a global name: {error}") from None
