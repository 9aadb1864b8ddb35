"""Builds a value for an annotation that pydantic lacks, such as a dataclass with an array.

It takes the annotation apart, and leaves each part that pydantic knows to pydantic.
"""

import dataclasses
import sys
import types
import typing
from collections.abc import Generator, Mapping
from contextlib import suppress
from typing import Annotated, Any, Literal

from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import to_json

from . import _arrays, _schemas
from ._objects import COLLECTIONS, Kind, hints_of, is_array
from ._trailer import Layouts

UNIONS = (typing.Union, types.UnionType)
JSON_KINDS = (Any, object, None, type(None), str, int, float, bool, list, dict)
# The errors of a model that has `arbitrary_types_allowed`, and reads such a field from JSON.
NEEDS_OBJECT = ("is_instance_of", "needs_python_object")
# Pydantic 2.5 says the same only in the text of a `NotImplementedError`.
CANNOT_CHECK = "Cannot check isinstance"


def adapter_for(kind: Kind) -> tuple[TypeAdapter[Any] | None, bool]:
    """Also returns whether `kind` has an `Iterable` or a `TypedDict`, which only describe JSON."""
    try:
        adapter: TypeAdapter[Any] = TypeAdapter(kind)
    except PydanticUserError:
        return None, False

    # Pydantic has one schema for both, but a `Generator` has to stay an iterator.
    origin: Kind = typing.get_origin(kind) or kind
    if origin is Generator:
        return adapter, False
    return adapter, _schemas.keep_json(adapter)


def needs_builder(error: ValidationError | NotImplementedError) -> bool:
    if isinstance(error, NotImplementedError):
        return CANNOT_CHECK in str(error)
    return any(it["type"] in NEEDS_OBJECT for it in error.errors())


def _is_json(kind: Kind) -> bool:
    """Whether JSON has the values of this type without a conversion."""
    origin: Kind = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin is dict and arguments and arguments[0] not in (str, Any):
        return False
    if origin in (list, dict, *UNIONS):
        return all(map(_is_json, arguments))
    if origin is Literal:
        return all(type(it) in JSON_KINDS for it in arguments)
    return kind in JSON_KINDS


class Builder:
    def __init__(self) -> None:
        # By identity, because `int | str` equals `str | int`. An entry keeps its annotation alive.
        self._adapters: dict[int, tuple[Kind, TypeAdapter[Any] | None, bool]] = {}

    def _adapter(self, kind: Kind) -> tuple[TypeAdapter[Any] | None, bool]:
        if id(kind) not in self._adapters:
            self._adapters[id(kind)] = (kind, *adapter_for(kind))
        return self._adapters[id(kind)][1:]

    def build(self, kind: Kind, plain: object, layouts: Layouts) -> object:
        """Raises `ValueError` if `plain`, which is a text, bytes or parsed JSON, does not fit."""
        adapter, describes_json = self._adapter(kind)
        if adapter:
            try:
                if isinstance(plain, bytes):
                    return adapter.validate_python(plain)
                value = adapter.validate_json(to_json(plain))
                return _schemas.as_sent(value, plain) if describes_json else value
            except (ValidationError, NotImplementedError) as error:
                if not needs_builder(error):
                    raise
        try:
            return self._from_parts(kind, plain, layouts)
        except (TypeError, OverflowError, NameError) as error:
            raise ValueError(f"{kind} cannot be built: {error}") from None

    def _from_parts(self, kind: Kind, plain: object, layouts: Layouts) -> object:
        origin: Kind = typing.get_origin(kind) or kind
        arguments = typing.get_args(kind)
        if origin is Annotated:
            return self.build(arguments[0], plain, layouts)
        if origin in UNIONS:
            return self._union(arguments, plain, layouts)
        if not isinstance(origin, type):
            # A `type` statement, a `NewType` and a `TypeVar` each stand for another annotation.
            for attribute in ("__value__", "__supertype__", "__bound__"):
                if inner := getattr(origin, attribute, None):
                    return self._alias(inner, arguments, plain, layouts)
            return plain

        if origin is getattr(sys.modules.get("numpy"), "ndarray", None):
            return _arrays.build(kind, plain, layouts)
        if isinstance(plain, dict):
            return self._from_dict(origin, arguments, plain, layouts)
        if isinstance(plain, list):
            return self._from_list(origin, arguments, plain, layouts)
        return _as_instance(origin, plain)

    def _alias(
        self, inner: Kind, arguments: tuple[Kind, ...], plain: object, layouts: Layouts
    ) -> object:
        if arguments:
            # The subscript is a new object each time, which must not fill the cache.
            return Builder()._from_parts(inner[arguments], plain, layouts)
        return self.build(inner, plain, layouts)

    def _union(self, members: tuple[Kind, ...], plain: object, layouts: Layouts) -> object:
        """Prefers a member that the value fits as it is, unless an array was sent."""
        converted, errors = [], []
        for member in members:
            try:
                value = self.build(member, plain, layouts)
            except ValueError as error:
                errors.append(str(error))
                continue
            if layouts and is_array(value):
                return value
            converted.append(value)

        for value in converted:
            # A comparison with an array inside raises an error.
            with suppress(ValueError):
                if type(value) is type(plain) and value == plain:
                    return value
        if not converted:
            raise ValueError("; ".join(errors))
        return converted[0]

    def _from_list(
        self, origin: Kind, arguments: tuple[Kind, ...], plain: list[object], layouts: Layouts
    ) -> object:
        is_named = issubclass(origin, tuple) and hasattr(origin, "_make")
        if is_named:
            kinds = list(hints_of(origin).values())
        elif origin is tuple and ... not in arguments:
            kinds = list(arguments)
        elif arguments and not issubclass(origin, Mapping):
            kinds = [arguments[0]] * len(plain)
        else:
            return _as_instance(origin, plain)

        if len(kinds) != len(plain):
            raise ValueError(f"the list has {len(plain)} items, and not {len(kinds)}")
        items = [self.build(kind, it, layouts) for kind, it in zip(kinds, plain, strict=True)]
        if is_named:
            return origin._make(items)
        return origin(items) if origin in COLLECTIONS else _as_instance(origin, items)

    def _from_dict(
        self, origin: Kind, arguments: tuple[Kind, ...], plain: dict[str, object], layouts: Layouts
    ) -> object:
        if issubclass(origin, BaseModel):
            return self._model(origin, plain, layouts)
        if hasattr(origin, "__dataclass_fields__"):
            return self._dataclass(origin, plain, layouts)
        if hasattr(origin, "__required_keys__"):
            return self._typed_dict(origin, plain, layouts)
        if not issubclass(origin, Mapping) or len(arguments) != 2:
            return _as_instance(origin, plain)

        built = {}
        for name, item in plain.items():
            built[self.build(arguments[0], name, layouts)] = self.build(arguments[1], item, layouts)
        return _as_instance(origin, built)

    def _model(self, model: type[BaseModel], plain: dict[str, object], layouts: Layouts) -> object:
        fields = dict(plain)
        for name, field in model.model_fields.items():
            key = field.alias if field.alias and field.alias in plain else name
            if key in plain and not _is_json(field.annotation):
                fields[key] = self.build(field.annotation, plain[key], layouts)
        return model.model_validate(fields)

    def _dataclass(self, origin: Kind, plain: dict[str, object], layouts: Layouts) -> object:
        hints = hints_of(origin)
        fields = [it for it in dataclasses.fields(origin) if it.name in plain]
        values = {it.name: self.build(hints[it.name], plain[it.name], layouts) for it in fields}
        record = origin(**{it.name: values[it.name] for it in fields if it.init})
        for field in fields:
            if not field.init:
                object.__setattr__(record, field.name, values[field.name])
        return record

    def _typed_dict(self, origin: Kind, plain: dict[str, object], layouts: Layouts) -> object:
        """As in Python itself, nothing is checked. Only what JSON lacks is converted."""
        try:
            hints = hints_of(origin)
        except NameError:
            # Its annotations use names that exist only for a type checker.
            return plain

        built = dict(plain)
        for name, kind in hints.items():
            if plain.get(name) is not None and not _is_json(kind):
                built[name] = self.build(kind, plain[name], layouts)
        return built


def _as_instance(origin: Kind, plain: object) -> object:
    """Accepts a value that is of the class `origin`, or equal to its instance."""
    if origin in (bytearray, memoryview) and isinstance(plain, bytes):
        return origin(plain)
    # Neither a protocol nor a `TypedDict` allows `isinstance`.
    if getattr(origin, "_is_protocol", False) or issubclass(origin, type(plain)):
        return plain
    if not hasattr(origin, "__required_keys__") and isinstance(plain, origin):
        return plain

    numpy = sys.modules.get("numpy")
    if numpy and issubclass(origin, numpy.number | numpy.bool_) and isinstance(plain, int | float):
        return plain
    sent = type(plain).__name__
    raise ValueError(
        f"a {sent} has arrived, and cannot be converted to {origin.__module__}.{origin.__name__}: "
        f"annotate it as {sent}, and convert it yourself"
    )
