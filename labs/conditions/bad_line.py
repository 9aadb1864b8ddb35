"""Claims and tasks are held while files fill slow, lossy lines."""

from __future__ import annotations

import json
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from labs.faults import rules
from labs.faults.faults import BAD_LINE, BAD_SYNC_MS
from labs.faults.history import now, say
from labs.faults.holders import holding
from labs.faults.node import Node

from .lab import Lab, new_claim, repeating

# How long a `file put` may go on after the turn of its node.
PUT_TIMEOUT = 600


def bad_line(lab: Lab, seconds: int, mib: int) -> None:
    """Three nodes put files in turn on a bad line, while each holds a claim and a task.

    Round trips take 300 ms, 2 of 100 packets are lost, each uplink has 10 Mbit/s and a buffer of
    2 s, and a sync takes 20 ms. No claim or task is lost, and there is at most one election.
    Odd seeds have three voters, and even ones an always-on node and two laptops behind routers.
    """
    lab.shape, lab.sync_ms = BAD_LINE, BAD_SYNC_MS
    nodes = lab.equals(3) if lab.outcome.seed % 2 else lab.cloud_and_laptops()
    history = lab.history
    with holding(nodes, ["claim", "task"]), ThreadPoolExecutor(len(nodes)) as pool:
        term, turns = lab.term(), []
        with repeating(new_claim, nodes, 1):
            for node in lab.rng.sample(nodes, len(nodes)):
                turns.append(pool.submit(_put_files, lab, node, mib, now() + seconds / len(nodes)))
                time.sleep(seconds / len(nodes))
            puts = [took for turn in turns for took in turn.result()]
        elections = lab.term() - term
    lab.outcome.violations |= rules.check(history)
    for kind in ("claim", "task"):
        lost = sum(len(hold.losses) for hold in history.holds if hold.kind == kind)
        lab.figure(f"lost_{kind}s", lost)
    lab.figure("elections", elections, most=1)
    claims = history.of("take")
    waits = [call.ended - call.began for call in claims if call.ok]
    lab.figure("new_claims", len(claims))
    lab.figure("new_claims_refused", len(claims) - len(waits))
    if waits:
        lab.figure("claim_median_s", statistics.median(waits))
        lab.figure("claim_longest_s", max(waits))
    lab.figure("files", len(puts))
    if puts:
        lab.figure("file_mbit_s", len(puts) * (mib << 20) * 8 / sum(puts) / 1e6)
    lab.figure("buffer_overflows", sum(node.machine.line.traffic().overflows for node in nodes))


def _put_files(lab: Lab, node: Node, mib: int, end: float) -> list[float]:
    """Puts one file after another until `end`, and returns how long each has taken."""
    times: list[float] = []
    while now() < end:
        say(f"{node.name} puts {mib} MiB")
        began, put = now(), node.put_file(node.name, mib)
        try:
            output = put.communicate(timeout=end - now() + PUT_TIMEOUT)[0]
            fault = (
                f"code {put.returncode}" if put.returncode else json.loads(output).get("shortfall")
            )
        except subprocess.TimeoutExpired:
            put.kill()
            fault = f"no end {PUT_TIMEOUT} s after its turn"
        if fault:
            lab.outcome.violate("file_has_two_copies", f"{node.name} at {began:.0f} s: {fault}")
            time.sleep(1)
        else:
            times.append(now() - began)
    return times
