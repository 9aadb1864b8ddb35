"""The faults of a mesh with one voter and two learners: its disk goes back, or its copies diverge.

The first member is always on, and the others are admins.
"""

from __future__ import annotations

import json
import os
import time
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP

from labs.harness.snapshot import Snapshot
from labs.harness.waiting import Failed, require, until

from .faults import LONG, OF_CLOCKS, Fault, Scene, Step, cut, heal
from .history import Divergence, Unmerged, now, say
from .mesh import Mesh
from .node import Node
from .rules.health import WITHIN

# A voter waits so many seconds for its learners after a start.
WAITS_FOR_LEARNERS = 5
# Copies are merged within so many seconds after all members have one leader.
MERGED_WITHIN = 8
# The slower of two learners that are in sync may lack what was acknowledged in so many seconds.
LEARNER_LAG = 1


def form(mesh: Mesh) -> None:
    cloud = mesh.start("cloud", mesh.network.add(), "up", "--always-on")
    for name in ("ada", "bob"):
        mesh.start(name, mesh.network.add(), "join", cloud.invite("--admin"))
    await_copies(mesh)


def await_copies(mesh: Mesh) -> None:
    cloud = mesh.members[0]

    def are_current() -> bool:
        groups = (cloud.read("status") or {}).get("copies")
        is_voter = cloud.group().get("voters") == [cloud.name]
        return bool(is_voter and groups and len(groups[0]["current"]) == len(mesh.members))

    require(f"{cloud.name} is the only voter, and both learners are in sync", are_current)


def _lose_recent_past(scene: Scene) -> float:
    """Takes a snapshot, and later kills the voter and restores it. Returns the snapshot's time."""
    [node] = scene.victims
    taken = now()
    node.send(SIGSTOP)
    os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
    snapshot = Snapshot(node.folder)
    node.send(SIGCONT)
    time.sleep(scene.seconds)
    await_copies(scene.mesh)
    node.send(SIGKILL)
    node.await_end()
    snapshot.restore()
    return taken


def rollback(scene: Scene) -> None:
    """The disk of the voter goes back to a snapshot, and it starts within reach of its learners."""
    [node] = scene.victims
    taken = _lose_recent_past(scene)
    killed = now()
    node.begin_start()
    node.await_start()
    require("claims work after the rollback", scene.mesh.claims_work)
    scene.mesh.history.roll_back(node.name, taken, killed)
    _collect_unmerged(scene.mesh)


def rollback_in_split(scene: Scene) -> None:
    """As `rollback`, but the voter reaches its learners only after it has gone on without them."""
    [node] = scene.victims
    taken = _lose_recent_past(scene)
    cut(scene)
    divergence = Divergence([node.name], taken, now())
    scene.mesh.history.divergences.append(divergence)
    node.begin_start()
    node.await_start()
    time.sleep(WAITS_FOR_LEARNERS + scene.seconds)
    scene.mesh.history.roll_back(node.name, taken, divergence.forked)
    _meet(scene.mesh, divergence)


def recovery_in_split(scene: Scene) -> None:
    """One or both learners are cut off and recover the leaders, while the voter goes on."""
    admin, parted = scene.victims[0], now() - LEARNER_LAG
    cut(scene)
    time.sleep(scene.seconds)
    require(f"{admin.name} misses the leader", lambda: admin.group().get("leader", "") is None)
    divergence = Divergence([node.name for node in scene.victims], parted, now())
    scene.mesh.history.divergences.append(divergence)
    recovered = admin.run("leaders", "recover", "--yes")
    if recovered.returncode:
        raise Failed(f"`leaders recover --yes` at {admin.name}: {recovered.stderr.strip()}")
    time.sleep(scene.seconds)
    _meet(scene.mesh, divergence)


def _meet(mesh: Mesh, divergence: Divergence) -> None:
    def have_one_leader() -> bool:
        groups = [node.group() for node in mesh.members]
        known = {(group.get("epoch"), group.get("leader")) for group in groups}
        return len(known) == 1 and mesh.claims_work()

    divergence.healed = now()
    heal(mesh)
    require("both sides have one leader", have_one_leader)
    say("both sides have one leader")
    divergence.merged = now() + MERGED_WITHIN
    time.sleep(MERGED_WITHIN)
    _collect_unmerged(mesh)


def _collect_unmerged(mesh: Mesh) -> None:
    """Does what the problem `unmerged` asks of a person: reads the file, and deletes it."""
    for node in mesh.members:
        path = node.folder / "unmerged.jsonl"
        if path.exists():
            is_shown = _shows_unmerged(node)
            # The node may replace the file at any moment.
            text = path.rename(node.folder.with_name("collected.jsonl")).read_text()
            lines = [json.loads(line) for line in text.splitlines()]
            say(f"{node.name} lists {len(lines)} lines as unmerged")
            mesh.history.unmerged.append(Unmerged(node.name, now(), lines, is_shown))


def _shows_unmerged(node: Node) -> bool:
    def shows() -> bool:
        problems = (node.read("status") or {}).get("problems", [])
        return any(problem["code"] == "unmerged" for problem in problems)

    return until(shows, WITHIN)


OF_COPIES: list[Fault] = [rollback, rollback_in_split, recovery_in_split]
ALL: list[Fault] = [*OF_COPIES, *OF_CLOCKS]


def plan(rng: Random, only: list[Fault]) -> list[Step]:
    """Each run has each fault of the copies, and a clock that is wrong for long."""
    chosen = only or [*OF_COPIES, rng.choice(OF_CLOCKS)]
    steps = [Step(one, LONG if one in OF_CLOCKS else rng.uniform(2, 4), 2) for one in chosen]
    rng.shuffle(steps)
    steps[-1].calm = LONG
    return steps


def choose_victims(mesh: Mesh, fault: Fault, rng: Random) -> list[Node]:
    cloud, *laptops = mesh.members
    if fault is recovery_in_split:
        return rng.sample(laptops, rng.choice([1, 1, 2]))
    return [rng.choice([cloud, rng.choice(laptops)]) if fault in OF_CLOCKS else cloud]
