"""The bytes that cross between regions, for the table in docs/OPERATIONS.md."""

from __future__ import annotations

import time
from typing import NamedTuple

from labs.faults.history import now, say

from .lab import Lab, succeed
from .sites import Sites

WRITES_A_SECOND = 5
# Seconds for the links to settle after the start, and for the repairs that follow the last write.
SETTLE, TAIL = 40, 3


class Load(NamedTuple):
    name: str
    method: str
    path: str
    size: int
    most_kb: float | None = None


LOADS = [
    Load("topic_100_bytes", "POST", "topics/small", 100, most_kb=10),
    Load("value_100_bytes", "PUT", "keys/small/{}", 100),
    Load("topic_8_kb", "POST", "topics/large", 8000),
    Load("value_8_kb", "PUT", "keys/large/{}", 8000),
    Load("regional_topic_8_kb", "POST", "topics/near?scope=region", 8000),
    Load("file_100_kb", "PUT", "files/file{}", 100_000),
]


def region_traffic(lab: Lab, per_region: int, seconds: int) -> None:
    """Counts the bytes between three regions: at rest, and for each kind of write.

    Random nodes write five times a second. A message of 100 bytes on a topic costs at most 10 KB.
    """
    sites = Sites(lab, per_region)
    time.sleep(SETTLE)

    began, before = now(), sites.crossed_bytes()
    time.sleep(seconds)
    idle = (sites.crossed_bytes() - before) / (now() - began)
    lab.figure("idle_kb_a_second", idle / 1000)

    count = seconds * WRITES_A_SECOND
    for load in LOADS:
        say(load.name)
        began, before = now(), sites.crossed_bytes()
        for number in range(count):
            time.sleep(max(0, began + number / WRITES_A_SECOND - now()))
            node = lab.rng.choice(lab.mesh.members)
            succeed(node, load.method, load.path.format(number), lab.text(load.size))
        time.sleep(TAIL)

        extra = sites.crossed_bytes() - before - idle * (now() - began)
        lab.figure(f"{load.name}_kb_each", extra / count / 1000, most=load.most_kb)
