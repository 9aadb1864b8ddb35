"""What a sender knows about a value that its JSON does not show (ADR 0140).

It follows the JSON as whitespace, with a space for each bit 0 and a tab for each bit 1. So every
other reader, such as `jq`, gets the same value as without it.
"""

from pydantic import BaseModel, Field, ValidationError

from .models import Data, as_bytes

# Any whitespace after the JSON tells TypeScript that every digit of its integers counts. If there
# is no more to say, it is a newline, which a shell removes.
EXACT_INTEGERS = b"\n"
TO_WHITESPACE, TO_BITS = bytes.maketrans(b"01", b" \t"), bytes.maketrans(b" \t", b"01")

Layouts = dict[str, tuple[str, list[int]]]
"""By the checksum of an array, or `*` for all: its dtype, and its shape if it is empty."""
Fragile = dict[str, tuple[int, str]]
"""For each kind of part that only an annotation restores: their number, and the first place."""


class Trailer(BaseModel):
    arrays: Layouts = Field(default_factory=dict)
    changed: dict[str, str] = Field(default_factory=dict)
    """The classes that read another value from the JSON, each with a field that differs."""
    fragile: Fragile = Field(default_factory=dict)
    subclasses: dict[str, str] = Field(default_factory=dict)
    """The classes that have the same JSON as a subclass that was sent, each with that."""

    def as_whitespace(self) -> bytes:
        text = self.model_dump_json(exclude={name for name, it in self if not it}).encode()
        return f"{int.from_bytes(text, 'big'):b}".encode().translate(TO_WHITESPACE)


NO_TRAILER = Trailer()


def trailer_of(data: Data) -> Trailer:
    # The last bit of a closing brace is 1.
    if as_bytes(data[-1:]) != b"\t":
        return NO_TRAILER

    raw = as_bytes(data)
    bits = raw[len(raw.rstrip(b" \t")) :].translate(TO_BITS)
    try:
        return Trailer.model_validate_json(int(bits, 2).to_bytes((len(bits) + 7) // 8, "big"))
    except ValidationError:
        # It is ordinary whitespace.
        return NO_TRAILER
