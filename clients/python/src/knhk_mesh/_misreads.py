"""Finds where an annotation has read JSON as another value than the one that was sent.

JSON does not name classes. So a class would drop the fields of its subclass, and a union would
choose the first of its members that have the same JSON.
"""

import dataclasses
import typing
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import combinations, repeat
from typing import Annotated, Any

from pydantic import AliasChoices, AliasPath, BaseModel, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import from_json, to_json

from ._builder import UNIONS, Builder, adapter_for
from ._objects import SCALARS, Kind, class_name, hints_of, is_array, is_same
from ._trailer import Layouts

UNION_HELP = 'give each class a field such as `kind: Literal["read"]`, or annotate with only one'


def _is_record(kind: Kind) -> bool:
    is_class = isinstance(kind, type) and typing.get_origin(kind) is None
    return is_class and (issubclass(kind, BaseModel) or dataclasses.is_dataclass(kind))


def refuse_dropped_fields(value: object, plain: object) -> None:
    """Raises `ValueError` if a class in `value` has ignored a key of the JSON `plain`."""
    pairs: list[tuple[Any, Any]] = [(value, plain)]
    for part, sent in pairs:
        kind: Kind = type(part)
        if isinstance(part, RootModel):
            pairs.append((part.root, sent))
        elif isinstance(sent, list) and isinstance(part, list | tuple | set | frozenset):
            pairs += _item_pairs(part, sent)
        elif isinstance(sent, dict) and isinstance(part, dict):
            # Only the keys that are no texts have changed, and those keep their order.
            items = [part[it] for it in sent] if part.keys() == sent.keys() else part.values()
            pairs += zip(items, sent.values(), strict=False)
        elif isinstance(sent, dict) and (known := _known_keys(kind)):
            pairs += _field_pairs(part, sent, *known)


def _item_pairs(items: Any, sent: list[object]) -> Iterator[tuple[object, object]]:  # noqa: ANN401
    if not sent or (type(sent[0]) in SCALARS and set(map(type, sent)) <= SCALARS):
        return
    if not isinstance(items, set | frozenset):
        yield from zip(items, sent, strict=False)
    elif len(set(map(type, items))) == 1:
        # A set has lost the order, but any item stands for the class of all.
        yield from ((next(iter(items)), it) for it in sent)


def _field_pairs(
    record: object, sent: dict[str, object], fields: dict[str, str | None], takes_others: bool
) -> Iterator[tuple[object, object]]:
    for key, item in sent.items():
        if key not in fields and not takes_others:
            raise ValueError(
                f"{class_name(type(record))} has no field `{key}`, so that would be lost. Annotate "
                'with the class that was sent, or give this one the setting extra="ignore"'
            )
        if type(item) not in SCALARS and (name := fields.get(key)):
            yield getattr(record, name, None), item


@lru_cache(maxsize=1024)
def _known_keys(record: Kind) -> tuple[dict[str, str | None], bool] | None:
    """The field for each key of a class's JSON, and whether the class accepts other keys."""
    if not _is_record(record):
        return None

    is_model = issubclass(record, BaseModel)
    config = record.model_config if is_model else getattr(record, "__pydantic_config__", {})
    takes_others = config.get("extra") in ("ignore", "allow")
    if is_model:
        infos = dict(record.model_fields)
    else:
        infos = {name: it.default for name, it in record.__dataclass_fields__.items()}
        infos |= getattr(record, "__pydantic_fields__", {})

    fields: dict[str, str | None] = {}
    for name, info in infos.items():
        fields |= dict.fromkeys(_keys_of(name, info), name)

    if decorators := getattr(record, "__pydantic_decorators__", None):
        for name, computed in decorators.computed_fields.items():
            fields |= dict.fromkeys([name, computed.info.alias or name])
        # Such a class decides by itself what its JSON has.
        modes = [it.info.mode for it in decorators.model_validators.values()]
        takes_others |= "before" in modes or "wrap" in modes
    return fields, takes_others


def _keys_of(name: str, info: object) -> Iterator[str]:
    yield name
    if not isinstance(info, FieldInfo):
        return

    read = info.validation_alias
    choices = read.choices if isinstance(read, AliasChoices) else [read]
    for alias in (info.alias, info.serialization_alias, *choices):
        if alias is not None:
            yield str(alias.path[0]) if isinstance(alias, AliasPath) else alias


def _unwrap(kind: Kind) -> Kind:
    """The annotation for which an `Annotated` or a `type` statement stands."""
    while True:
        origin: Kind = typing.get_origin(kind)
        if origin is Annotated:
            kind = typing.get_args(kind)[0]
        elif type(kind).__name__ == "TypeAliasType":
            kind = kind.__value__
        else:
            return kind


def _members(union: Kind) -> list[Kind]:
    return [it for it in typing.get_args(union) if it is not type(None)]


def _fields_of_typed_dict(kind: Kind) -> dict[str, Kind]:
    # Its annotations may use names that exist only for a type checker.
    with suppress(NameError):
        if hasattr(kind, "__required_keys__"):
            return hints_of(kind)
    return {}


def _generic_class(kind: Kind) -> tuple[Kind, tuple[Kind, ...]]:
    """`Box` and `(int,)` for `Box[int]`. With such a model, pydantic makes a subclass."""
    model = getattr(kind, "__pydantic_generic_metadata__", None)
    if model and model["origin"]:
        return model["origin"], model["args"]
    return typing.get_origin(kind), typing.get_args(kind)


def _generic_fields(kind: Kind) -> dict[str, Kind]:
    """The fields of a generic class whose types follow from the arguments of the annotation."""
    record, arguments = _generic_class(kind)
    if not _is_record(record):
        return {}

    given = dict(zip(record.__parameters__, arguments, strict=False))
    fields: dict[str, Kind] = {}
    with suppress(NameError):
        for name, hint in hints_of(record).items():
            if isinstance(hint, typing.TypeVar):
                fields[name] = given.get(hint, Any)
            elif variables := getattr(hint, "__parameters__", ()):
                fields[name] = hint[tuple(given.get(it, Any) for it in variables)]
    return fields


def _parts(kind: Kind, seen: set[int]) -> Iterator[Kind]:
    """An annotation and those that are nested in it, without the fields of its classes."""
    kind = _unwrap(kind)
    if id(kind) in seen:
        return

    seen.add(id(kind))
    yield kind
    for inner in (*_generic_class(kind)[1], *_fields_of_typed_dict(kind).values()):
        yield from _parts(inner, seen)


def _schema_of_fields(record: Kind) -> object:
    adapter, _ = adapter_for(record)
    # Without a schema, the class is equal to no other.
    with suppress(Exception):
        if adapter:
            schema = adapter.json_schema()
            return schema["properties"], schema.get("required")
    return record


def _refuse_equal_classes(records: list[Kind]) -> None:
    schemas = {it: _schema_of_fields(it) for it in records} if len(records) > 1 else {}
    for one, other in combinations(schemas, 2):
        if schemas[one] == schemas[other]:
            names = f"{class_name(one)} and {class_name(other)}"
            raise TypeError(f"{names} have the same JSON: {UNION_HELP}")


class Check:
    """That of one annotation.

    It looks at no union inside a class, because the sender has read that class back (`_values`).
    But only the annotation has the arguments of a generic class.
    """

    def __init__(self, kind: Kind, builder: Builder) -> None:
        """Raises `TypeError` for a union whose classes no JSON could tell apart."""
        self._kind, self._builder = kind, builder
        parts = list(_parts(kind, set()))
        unions = [_members(it) for it in parts if typing.get_origin(it) in UNIONS]
        self._has_unions = any(len(members) > 1 for members in unions)
        self._has_records = any(_is_record(typing.get_origin(it) or it) for it in parts)

        for members in unions:
            _refuse_equal_classes([it for it in members if _is_record(it)])

    def __call__(self, value: object, data: str | bytes, layouts: Layouts) -> None:
        """Raises `ValueError` if another value than `value` may have been sent as `data`."""
        if not (self._has_records or self._has_unions):
            return

        plain = from_json(data)
        if self._has_records:
            refuse_dropped_fields(value, plain)
        if self._has_unions:
            self._check_unions(self._kind, value, plain, layouts)

    def _check_unions(self, kind: Kind, value: Any, plain: Any, layouts: Layouts) -> None:  # noqa: ANN401
        kind = _unwrap(kind)
        origin: Kind = typing.get_origin(kind)
        if origin in UNIONS:
            return self._check_union(_members(kind), value, plain, layouts)

        if isinstance(value, set | frozenset) and typing.get_args(kind):
            # A set has lost the order of its JSON.
            value = [self._builder.build(typing.get_args(kind)[0], it, layouts) for it in plain]
        for hint, item, sent in _items(kind, value, plain):
            self._check_unions(hint, item, sent, layouts)

    def _check_union(
        self, members: list[Kind], value: object, plain: object, layouts: Layouts
    ) -> None:
        if plain is None:
            return
        if len(members) == 1:
            return self._check_unions(members[0], value, plain, layouts)

        for member in (*members, *(it for one in members for it in _wider_subclasses(one))):
            try:
                other = self._builder.build(member, plain, layouts)
                written = from_json(to_json(other, fallback=lambda it: it.tolist()))
            except ValueError:
                continue

            # A member that only converts the JSON, as `int` does with "1", has not written it.
            if not is_same(plain, written):
                continue
            if _is_alike(other, value):
                self._check_unions(member, other, plain, layouts)
                continue
            raise ValueError(
                f"{_describe(value)} and {_describe(other)} have the same JSON, so it is unknown "
                f"which was sent: {UNION_HELP}"
            )


def _wider_subclasses(kind: Kind) -> Iterator[Kind]:
    """The subclasses with further fields, whose JSON another member of a union could take."""
    if kind is BaseModel or not _is_record(kind):
        return
    for subclass in kind.__subclasses__():
        if _known_keys(subclass) != _known_keys(kind):
            yield subclass
        yield from _wider_subclasses(subclass)


def _items(kind: Kind, value: object, plain: object) -> Iterable[tuple[Kind, object, object]]:
    """The items of a collection or a generic class, each with its annotation and its JSON."""
    origin, arguments = _generic_class(kind)
    if isinstance(value, RootModel):
        return [(hint, value.root, plain) for hint in _generic_fields(kind).values()]
    if isinstance(plain, dict) and (known := _known_keys(origin)):
        hints, names = _generic_fields(kind), known[0]
        sent = [(names.get(key) or "", item) for key, item in plain.items()]
        return [(hints[name], getattr(value, name), item) for name, item in sent if name in hints]

    if isinstance(plain, dict) and isinstance(value, dict):
        if isinstance(origin, type) and issubclass(origin, Mapping) and len(arguments) == 2:
            return zip(repeat(arguments[1]), value.values(), plain.values())
        fields = _fields_of_typed_dict(kind).items()
        return [(hint, value.get(name), plain[name]) for name, hint in fields if name in plain]

    if isinstance(plain, list) and isinstance(value, list | tuple | deque) and arguments:
        is_fixed = origin is tuple and ... not in arguments
        return zip(arguments if is_fixed else repeat(arguments[0]), value, plain, strict=False)
    return ()


def _is_alike(one: Any, other: Any) -> bool:  # noqa: ANN401
    """Like `is_same`, but a tuple or an array may stand for a list."""
    if is_array(one) or is_array(other):
        return True
    if type(one) in (list, tuple) and type(other) in (list, tuple):
        return len(one) == len(other) and all(map(_is_alike, one, other))
    return is_same(one, other)


def _describe(value: object) -> str:
    if type(value) is list and value:
        return f"a list of {class_name(type(value[0]))}"
    return f"a {class_name(type(value))}"
