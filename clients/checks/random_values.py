"""Seeded generators of values, and the clients that the property tests compare."""

import dataclasses
import datetime
import decimal
import enum
import importlib.util
import math
import os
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
