"""What a node costs while nobody uses it."""

from __future__ import annotations

import time

from labs.faults.history import now, say
from labs.harness.line import path

from .lab import Lab
from .usage import Meter

DAY = 86_400


def at_rest(lab: Lab, seconds: int, keys: int, files: int, always_on: int) -> None:
    """An always-on node and two laptops hold keys and files, 40 ms apart, and nobody uses them.

    Each node sends and receives at most 100 MB a day. The goals are 20 MB, and 5 wake-ups a second.
    """
    nodes = lab.cloud_and_laptops() if always_on else lab.equals(3)
    say(f"{nodes[1].name} writes {keys} keys and {files} files")
    lab.write_keys(nodes[1], keys)
    lab.write_files(nodes[1], files)
    for node in nodes:
        node.machine.line.shape(path(round_trip_ms=40))
    say(f"settling for {seconds / 10:.0f} s, and measuring for {seconds} s")
    time.sleep(seconds / 10)
    meters, began = [Meter(node) for node in nodes], now()
    while now() < began + seconds:
        time.sleep(min(2, seconds))
        usages = [meter.read() for meter in meters]
    elapsed = now() - began
    for node, used in zip(nodes, usages, strict=True):
        lab.figure(f"{node.name}_mb_a_day", used.traffic / elapsed * DAY / 1e6, most=100, goal=20)
        lab.figure(f"{node.name}_wake_ups_a_second", used.wake_ups / elapsed, goal=5)
        lab.figure(f"{node.name}_cpu_ms_a_second", used.cpu_s / elapsed * 1e3)
        lab.figure(f"{node.name}_syncs_a_day", used.syncs / elapsed * DAY)
    # A mesh that has fallen apart would be quiet too.
    for node in nodes:
        states = [other["state"] for other in (node.read("status") or {}).get("others", [])]
        if states != ["here", "here"]:
            lab.outcome.violate("stays_connected", f"{node.name} sees the others as {states}")
