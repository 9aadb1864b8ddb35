"""Compiles the C programs of the harness into /run, which `wiring.prepare` has mounted."""

from __future__ import annotations

import functools
from pathlib import Path

from .wiring import run


@functools.cache
def compiled(name: str, *flags: str) -> Path:
    """What `cc` makes of the file NAME.c in this folder."""
    source, output = Path(__file__).with_name(f"{name}.c"), Path(f"/run/compiled-{name}")
    run(["cc", "-O2", *flags, "-o", str(output), str(source)])
    return output
