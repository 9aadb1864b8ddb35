"""Arrays of NumPy travel as nested lists, and their dtypes in the trailer."""

import hashlib
import re
import sys
import typing
from typing import Any

from pydantic_core import to_json

from ._objects import is_same
from ._trailer import Layouts

# The dtypes that a sender may name. With others, it could make an item of any size.
DTYPE = re.compile(r"bool|str|(u?int|float|complex)\d+|datetime64\[\w+\]")
# The dtypes that NumPy chooses for a list of their items.
INFERRED = {"bool", "str", "int64", "float64"}
# Stands for the dtype of arrays whose JSON is the same although their layouts differ.
AMBIGUOUS = "?"


def _checksum(items: object) -> str:
    return hashlib.sha256(to_json(items, fallback=repr)).hexdigest()[:12]


def _dtype_of(array: Any) -> str:  # noqa: ANN401
    return "str" if array.dtype.kind == "U" else str(array.dtype.name)


def layouts_of(arrays: list[Any]) -> Layouts:
    """What a receiver needs, beside the lists, to build these arrays."""
    dtypes = set(map(_dtype_of, arrays))
    if all(it.size for it in arrays):
        if dtypes <= INFERRED:
            return {}
        if len(dtypes) == 1:
            return {"*": (dtypes.pop(), [])}

    layouts: Layouts = {}
    for array in arrays:
        layout = (_dtype_of(array), [] if array.size else list(array.shape))
        checksum = _checksum(array.tolist())
        if layouts.setdefault(checksum, layout) != layout:
            layouts[checksum] = (AMBIGUOUS, [])
    return layouts


def build(kind: object, items: object, layouts: Layouts) -> object:
    """The array for an annotation such as `ndarray` or `NDArray[float32]`."""
    numpy = sys.modules["numpy"]
    layout = layouts.get("*")
    if layouts and layout is None:
        layout = layouts.get(_checksum(items))
    dtype, shape = layout or (None, [])
    if dtype == AMBIGUOUS:
        raise ValueError("two arrays differ only in their dtypes or shapes: give them the same")
    if dtype is not None and not DTYPE.fullmatch(dtype):
        raise ValueError(f"JSON does not keep the dtype {dtype!r}: convert it with `astype`")
    if dtype is None and isinstance(items, str | bytes):
        raise ValueError("a string is not an array")

    array = numpy.array(items, dtype=dtype)
    # Complex numbers and dates come as texts.
    is_exact = array.dtype.kind in "cM" or is_same(items, array.tolist())
    if array.dtype.kind == "O" or not is_exact:
        raise ValueError("the items do not form an array of one dtype")
    if shape:
        array = array.reshape(shape)

    wanted = _annotated_scalar(kind)
    if wanted is None or numpy.issubdtype(array.dtype, wanted):
        return array
    converted = array.astype(wanted)
    # An annotation with a float type asks for its precision.
    may_round = converted.dtype.kind == "f" and array.dtype.kind in "iuf"
    if not may_round and not is_same(array, converted):
        raise ValueError(f"the items do not fit the dtype {converted.dtype}")
    return converted


def _annotated_scalar(kind: object) -> type | None:
    for dtype in typing.get_args(kind)[1:]:
        for scalar in typing.get_args(dtype):
            if isinstance(scalar, type) and scalar is not Any:
                return scalar
    return None
