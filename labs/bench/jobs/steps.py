"""The workflow that all systems run. Its job is `SEED:STEPS`, and each step returns 2 KB."""

import os
import zlib

from .prose import prose

STEP_BYTES = 2_000
# A workflow whose result is the pid of its worker.
PROBE = "0:5"


def names(job: str) -> list[str]:
    """The name of a step is also its argument."""
    seed, count = map(int, job.split(":"))
    return [str(10_000 * seed + number) for number in range(count)]


def value(name: str) -> str:
    return prose(int(name), STEP_BYTES)


def result(job: str, values: list[str]) -> str:
    return str(os.getpid() if job == PROBE else zlib.crc32("".join(values).encode()))


def case(count: int, number: int) -> tuple[str, str]:
    """A job with `count` steps, and its expected result."""
    job = f"{number + 1}:{count}"
    return job, result(job, [value(name) for name in names(job)])
