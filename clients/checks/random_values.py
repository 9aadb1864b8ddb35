"""Seeded generators of values, and the clients that the property tests compare."""

import dataclasses
import datetime
import decimal
import enum
import importlib.util
import math
import os
import re
import struct
import sys
import uuid
from pathlib import Path
from typing import Any, TypedDict

import numpy
import pytest
from pydantic import BaseModel, Field, SecretStr, create_model

SEED = int(os.environ.get("VALUES_SEED", "1"))
COUNT = int(os.environ.get("VALUES_COUNT", "300"))
TEXTS = ["", "a", "1", "NaN", "ü😀", '"', "\\", "\n\t", "\0", "1234567890123456789", "__proto__"]
REFUSED = object()


class Colour(enum.Enum):
    RED = "red"
    BLUE = 2


def text(rng):
    return "".join(rng.choices(TEXTS, k=rng.randrange(3)))


def integer(rng):
    long = rng.getrandbits(rng.randrange(50, 75))
    choices = [rng.randrange(99), long, int(float(long)), round(long, -5), 2**53 + rng.randrange(3)]
    return rng.choice(choices) * rng.choice([1, -1])


def number(rng):
    if rng.random() < 0.1:
        return rng.choice([math.inf, -math.inf, math.nan])
    return rng.choice([rng.random(), float(integer(rng)), *struct.unpack("d", rng.randbytes(8))])


def array(rng):
    shape = rng.choice([(3,), (2, 2), (1,), (0, 2), ()])
    items = [rng.random() * 200 for _ in range(math.prod(shape))]
    dtype = rng.choice(["float16", "float32", "float64", "uint8", "int64", "bool"])
    return numpy.array(items).astype(dtype).reshape(shape)


LEAVES = {
    str: text,
    int: integer,
    float: number,
    numpy.ndarray: array,
    bool: lambda rng: rng.random() < 0.5,
    bytes: lambda rng: rng.choice([rng.randbytes(2), text(rng).encode()]),
    Colour: lambda rng: rng.choice(list(Colour)),
    SecretStr: lambda rng: SecretStr(text(rng)),
    uuid.UUID: lambda rng: uuid.UUID(int=rng.getrandbits(128)),
    decimal.Decimal: lambda rng: decimal.Decimal(integer(rng)) / 1000,
    datetime.datetime: lambda rng: datetime.datetime.fromtimestamp(rng.random() * 2e9),
    set[str]: lambda rng: {text(rng) for _ in range(3)},
}


def json_value(rng, depth=3):
    form, size = rng.randrange(7 if depth else 4), rng.randrange(4)
    if form < 3:
        return [text, integer, number][form](rng)
    if form == 3:
        return rng.choice([None, True, False])
    if form == 4:
        return [json_value(rng, depth - 1) for _ in range(size)]
    return {text(rng): json_value(rng, depth - 1) for _ in range(size)}


def annotated_value(rng, depth=3):
    """An annotation, and a value of that type."""
    form = rng.random()
    if depth == 0 or form < 0.25:
        kind = rng.choice(list(LEAVES))
        return kind, LEAVES[kind](rng)
    if form < 0.6:
        return record(rng, depth - 1)

    kind, value = annotated_value(rng, depth - 1)
    return rng.choice(
        [
            (list[kind], [value] * rng.randrange(3)),
            (tuple[kind, float], (value, number(rng))),
            (dict[str, kind], {text(rng): value}),
            (dict[int, kind], {integer(rng): value}),
            (kind | None, rng.choice([value, None])),
        ]
    )


def record(rng, depth):
    name, kinds, values = f"Record{rng.getrandbits(24)}", {}, {}
    for field in "abc"[: rng.randint(1, 3)]:
        kinds[field], values[field] = annotated_value(rng, depth)
    if depth == 2 and rng.random() < 0.2:
        return TypedDict(name, kinds), values

    kinds["a"] = rng.choice([kinds["a"]] * 6 + [Any, str | kinds["a"]])
    if rng.random() < 0.5:
        kind = dataclasses.make_dataclass(name, kinds.items(), frozen=rng.random() < 0.5)
        return kind, kind(**values)

    odd = [{it: "other"} for it in ("alias", "serialization_alias", "validation_alias")]
    fields = {field: (kind, ...) for field, kind in kinds.items()}
    fields["a"] = (kinds["a"], Field(None, **rng.choice([{}] * 6 + odd + [{"exclude": True}])))
    config = {
        "arbitrary_types_allowed": True,
        "ser_json_inf_nan": rng.choice(["null", "constants"]),
    }
    kind = create_model(name, __config__=config, **fields)
    return kind, kind.model_construct(**values)


def value_of_wider_annotation(rng):
    """A union or a base class, and a value of one of its members or subclasses."""
    # An array equals the list of its items.
    kinds = [it for it in LEAVES if it is not numpy.ndarray]
    members = [(it, LEAVES[it](rng)) for it in rng.sample(kinds, 2)]
    base = dataclasses.make_dataclass("Base", [("a", int)])
    for name in rng.sample(["One", "Two", "Three"], 2):
        more = rng.choice([[], [("b", str, "")], [("b", int, 0)], [("c", str, "")]])
        kind = dataclasses.make_dataclass(
            name, [("a", int), *more], bases=rng.choice([(), (base,)])
        )
        members.append((kind, kind(1)))
        if issubclass(kind, base):
            members.append((base, kind(1)))
    members += [(base, base(1)), (dict, {"a": 1})]

    (first, value), (second, _) = rng.sample(members, 2)
    kind = rng.choice([first | second, second | first, first])
    return rng.choice(
        [(kind, value), (list[kind], [value]), (dict[str, kind | None], {"a": value})]
    )


def any_value(rng, depth=3):
    """A value, and what the README says arrives without an annotation, which may be `REFUSED`."""
    if depth == 0 or rng.random() < 0.35:
        return unsupported_leaf(rng) if rng.random() < 0.1 else supported_leaf(rng)

    pairs = [any_value(rng, depth - 1) for _ in range(rng.randint(1, 3))]
    values, plain = map(list, zip(*pairs, strict=True))
    fields, plain_fields = (dict(zip("abc", it, strict=False)) for it in (values, plain))
    record = dataclasses.make_dataclass("Record", list(fields))
    model = create_model("Model", **dict.fromkeys(fields, (Any, ...)))

    forms = [(values, plain), (tuple(values), plain), (fields, plain_fields)]
    forms.append((record(**fields), plain_fields))
    # Whether a model keeps NaN in a field of type `Any` depends on the release of pydantic.
    if not re.search(r"\b(nan|inf)\b", repr(plain)):
        forms.append((model(**fields), plain_fields))
    value, arriving = rng.choice(forms)
    return value, REFUSED if any(it is REFUSED for it in plain) else arriving


def supported_leaf(rng):
    plain, id, items = json_value(rng, 1), LEAVES[uuid.UUID](rng), array(rng)
    day = datetime.date.fromordinal(rng.randrange(1, 800_000))
    others = [(id, str(id)), (items, items.tolist()), (day, day.isoformat())]
    others += [(Colour.BLUE, 2), (decimal.Decimal("1.50"), "1.50"), ({"a"}, ["a"])]
    return rng.choice([(plain, plain)] * 4 + others)


def unsupported_leaf(rng):
    score = create_model("Score", logprob=(float, ...))(logprob=rng.choice([math.nan, -math.inf]))
    key = rng.choice([1, None, 1.5, (1, 2), Colour.BLUE, datetime.date(2020, 1, 2)])
    values = [object(), len, b"text", b"\xff", bytearray(b"a"), SecretStr("made up"), score]
    return rng.choice([*values, {key: "a"}, {1: "a", "1": "b"}, "\ud800"]), REFUSED


def comparable(value):
    """A form in which `==` works for arrays and NaN. It shares no code with the client."""
    if isinstance(value, numpy.ndarray):
        return ("array", value.dtype, value.shape, value.tobytes())
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        return (type(value), comparable(vars(value)))
    if isinstance(value, dict):
        return {key: comparable(it) for key, it in value.items()}
    if isinstance(value, list | tuple):
        return (type(value), list(map(comparable, value)))
    return ("nan",) if value != value else value


def released_source():
    if "RELEASED_SOURCE" not in os.environ:
        pytest.skip("`make compat` sets RELEASED_SOURCE")
    return Path(os.environ["RELEASED_SOURCE"])


def released_client():
    """The Python package of the last release, under another name."""
    path = released_source() / "clients/python/src/knhk_mesh/__init__.py"
    if "released_mesh" not in sys.modules:
        spec = importlib.util.spec_from_file_location("released_mesh", path)
        sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[spec.name])
    return sys.modules["released_mesh"]
