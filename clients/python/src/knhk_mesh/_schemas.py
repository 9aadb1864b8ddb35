"""Keeps pydantic from changing JSON where an annotation builds no class.

By itself, it makes an iterator for `Iterable`, which can be read only once, and drops the keys
that a `TypedDict` lacks. The chat messages of `openai` and `anthropic` are annotated with both.
"""

from typing import Any

from pydantic import TypeAdapter
from pydantic_core import SchemaValidator, core_schema

from ._objects import objects_in

# These entries of a core schema hold the user's data, or have no effect on validation.
NO_SCHEMAS = ("default", "expected", "members", "metadata", "serialization")


def keep_json(adapter: TypeAdapter[Any]) -> bool:
    """Replaces the validator of `adapter` if that would change JSON. Returns whether it did."""
    schema = _corrected(adapter.core_schema)
    if schema is adapter.core_schema:
        return False

    try:
        # Otherwise a model would keep the validator of its class.
        adapter.validator = SchemaValidator(schema, _use_prebuilt=False)
    except TypeError:
        # An older pydantic lacks that option.
        adapter.validator = SchemaValidator(schema)
    return True


def as_sent(validated: object, sent: object) -> object:
    """Prefers the JSON itself, because pydantic also reorders the keys of a `TypedDict`."""
    # An object, such as a member of an enum, may equal its JSON.
    if not objects_in(validated) and validated == sent:
        return sent
    return validated


def _corrected(part: Any) -> Any:  # noqa: ANN401
    """A corrected copy of a part of a core schema, or the part itself if it needs no change."""
    if type(part) in (list, tuple):
        items = [_corrected(it) for it in part]
        is_same = all(new is old for new, old in zip(items, part, strict=True))
        return part if is_same else type(part)(items)
    if not isinstance(part, dict):
        return part

    # A dict of fields has no type, but may have a field with that name.
    kind = part.get("type")
    for key, value in part.items():
        if isinstance(kind, str) and key in NO_SCHEMAS:
            continue
        if (corrected := _corrected(value)) is not value:
            part = part | {key: corrected}

    if kind == "generator":
        return _eager(part)
    if kind == "typed-dict" and not _forbids_extra_keys(part):
        return part | {"extra_behavior": "allow"}
    if kind == "typed-dict-field" and not part.get("required", True):
        # `model_dump` writes null for the keys that an answer of a model lacks.
        if part["schema"]["type"] != "default":
            return part | {"schema": core_schema.nullable_schema(part["schema"])}
    return part


def _eager(generator: dict[str, Any]) -> object:
    as_list: Any = generator | {"type": "list"}
    if generator.get("items_schema", {}).get("type", "any") not in ("any", "str"):
        return as_list

    # A text and a dict are iterables of texts too.
    ref = as_list.pop("ref", None)
    others = [core_schema.str_schema(strict=True), core_schema.dict_schema(strict=True)]
    return core_schema.union_schema([as_list, *others], ref=ref)


def _forbids_extra_keys(typed_dict: dict[str, Any]) -> bool:
    configured = typed_dict.get("config", {}).get("extra_fields_behavior")
    return "forbid" in (typed_dict.get("extra_behavior"), configured)
