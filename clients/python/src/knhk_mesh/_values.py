"""Converts the arguments and results of functions to bytes with a media type, and back."""

import inspect
import typing
from collections.abc import Callable, Sequence
from typing import Any

from pydantic import PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, from_json, to_json

from .models import Data, as_bytes

TEXT, BYTES, JSON = "text/plain", "application/octet-stream", "application/json"


def _as_list(value: object) -> object:
    """Arrays of NumPy and PyTorch become lists."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"a {type(value).__name__} is no text, bytes, JSON, dataclass or model")
    return value.tolist()


def encode(value: object) -> tuple[bytes, str]:
    if isinstance(value, str):
        return value.encode(), TEXT
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value), BYTES
    try:
        return to_json(value, fallback=_as_list), JSON
    except PydanticSerializationError as error:
        hint = "; JSON has no bytes: pass them alone, or as base64" if "utf-8" in str(error) else ""
        raise TypeError(f"{error}{hint}") from None


def decode(data: Data, media_type: str | None) -> Any:  # noqa: ANN401
    if media_type == JSON:
        return from_json(data)
    return as_bytes(data) if media_type == BYTES else data


class Decoder:
    """Decodes to a type such as a dataclass. It raises `ValueError` for what does not fit."""

    def __init__(self, kind: Any = None) -> None:  # noqa: ANN401
        self._adapter: TypeAdapter[Any] | None = None
        self._is_plain = kind in (str, bytes)
        if kind not in (None, Any, object):
            try:
                self._adapter = TypeAdapter(kind)
            except PydanticUserError:
                # pydantic does not know the class, so the value comes as it was sent.
                pass

    def __call__(self, data: Data, media_type: str | None) -> Any:  # noqa: ANN401
        if self._adapter is None:
            return decode(data, media_type)
        if media_type == JSON:
            return self._adapter.validate_json(data)
        if media_type is None and not self._is_plain:
            # Commands and `add_task` send JSON as a text without a type.
            try:
                return self._adapter.validate_json(data)
            except ValidationError:
                if as_bytes(data[:64]).lstrip()[:1] in (b"{", b"["):
                    raise
        return self._adapter.validate_python(decode(data, media_type))


def argument_type(function: Callable[..., object], is_list: bool) -> object:
    """The annotation of the first parameter, or that of its items. None if there is none."""
    try:
        first = next(iter(inspect.signature(function).parameters.values()))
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
