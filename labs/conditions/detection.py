"""How soon a mesh on a local network reacts to a partition, and to the death of its leader."""

from __future__ import annotations

import signal
import statistics
import time
from collections.abc import Callable

from labs.faults.history import now, say
from labs.faults.machines import LOCAL
from labs.faults.node import Node
from labs.harness.line import CLEAR, CUT
from labs.harness.waiting import require

from .lab import Lab, new_claim

LIMIT = 1.0
POLL = 0.01
# How long a mesh is left alone before each trial. The random part shifts it against the heartbeats.
CALM = (2, 3)


def partition_time(lab: Lab, trials: int, nodes: int) -> None:
    """A node that is cut off from a local network refuses writes within 1 s."""
    lab.network.prefix = LOCAL
    lab.mesh.setting.variables["KNHK_MESH_PARTITION__MODE"] = "read_only"
    members = lab.equals(nodes)

    def state(node: Node) -> object:
        return (node.read("status") or {}).get("partition")

    def refuses_writes(node: Node) -> bool:
        # `status` would show the partition later, because it first waits for the leader.
        return node.ask("PUT", "keys/probe", "")[0] == "partitioned"

    def one_trial() -> float:
        require("all are healthy", lambda: all(state(node) == "healthy" for node in members))
        time.sleep(lab.rng.uniform(*CALM))
        node = lab.rng.choice(members)
        if (before := state(node)) != "healthy":
            lab.outcome.violate("no_false_alarm", f"{node.name} is {before} without a partition")
        node.machine.line.shape(CUT)
        began = now()
        require(f"{node.name} notices", lambda: refuses_writes(node), interval=POLL)
        took = now() - began
        node.machine.line.shape(CLEAR)
        return took

    _measure(lab, "noticed", one_trial, trials)


def failover_time(lab: Lab, trials: int, nodes: int) -> None:
    """The machine of the leader dies on a local network, and another grants a claim within 1 s."""
    lab.network.prefix = LOCAL
    lab.equals(nodes)
    mesh = lab.mesh

    def is_whole() -> bool:
        group = mesh.members[0].group()
        is_led = group.get("leader") and len(group["voters"]) >= 3 and not group["silent"]
        return bool(is_led) and mesh.claims_work()

    def one_trial() -> float:
        require("all voters answer", is_whole)
        time.sleep(lab.rng.uniform(*CALM))
        require("there is a leader", mesh.voters)
        leader, *followers = mesh.voters()
        # Otherwise the kernel of that machine would tell the others that the port is closed.
        leader.machine.line.shape(CUT)
        began = now()
        leader.send(signal.SIGKILL)
        asker = lab.rng.choice(followers)
        require("a claim is granted", lambda: new_claim(asker).ok, interval=POLL)
        took = now() - began
        leader.await_end()
        leader.machine.line.shape(CLEAR)
        leader.begin_start()
        leader.await_start()
        return took

    _measure(lab, "replaced", one_trial, trials)


def _measure(lab: Lab, name: str, one_trial: Callable[[], float], trials: int) -> None:
    times = []
    for number in range(1, trials + 1):
        times.append(one_trial())
        say(f"trial {number}: {name} after {times[-1]:.3f} s")
    lab.figure(f"{name}_median_s", statistics.median(times))
    lab.figure(f"{name}_longest_s", max(times), most=LIMIT)
