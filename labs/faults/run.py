"""One seed, inside its namespaces."""

from __future__ import annotations

import dataclasses
import json
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

from labs.harness.seeds import Outcome
from labs.harness.waiting import TIMEOUT, until

from . import faults, rules
from .clients import publish
from .commands import Commands
from .history import History, Span, now, say
from .holders import holding
from .machines import LOCAL, Network
from .mesh import Mesh
from .node import Setting
from .rules import health, messages
from .workers import Workload

DISK_MIB = 96
FIRST_MEMBERS = 5
TASKS_PER_COMMAND = 40


def _make_faults(mesh: Mesh, steps: list[faults.Step], rng: Random) -> None:
    for step in steps:
        scene = faults.Scene(mesh, faults.choose_victims(mesh, step.fault, rng), step.seconds)
        holders = scene.others if step.fault is faults.stalled_disk else mesh.members
        kinds = ["claim", "task"] if step.fault in faults.SLOW else []
        # A renewal has 11/24 of the lease. A leader whose buffer fills is replaced, and needs up
        # to 7 s for the election and two round trips of 2 s.
        lease = "18s" if step.fault is faults.full_buffer else "10s"
        with holding(holders, kinds, "--ttl", lease):
            _make_fault(step.fault, scene)
        time.sleep(step.calm)


def _make_fault(fault: faults.Fault, scene: faults.Scene) -> None:
    span = Span(fault.__name__, [node.name for node in scene.victims], now())
    has_victims = fault in faults.LASTING + faults.WITH_ONE_VICTIM
    whom = f" of {' and '.join(span.nodes)}" if has_victims else ""
    voters = " ".join(node.name for node in scene.mesh.voters())
    say(f"{span.kind}{whom}, {scene.seconds:.0f} s (voters: {voters})")
    scene.mesh.history.faults.append(span)
    fault(scene)
    span.ended = now()


def _settle(mesh: Mesh) -> None:
    """Waits until everything has arrived, and notes what each member holds."""
    history, members = mesh.history, mesh.members
    for node in members:
        node.quiet.set()
    for node in members:
        node.stop_writers()
    last = {publish(node).token for node in members}

    def topics_arrive() -> bool:
        newest = {one.node: {token for _, token in one.events} for one in history.subscriptions}
        return all(last <= newest[node.name] for node in members)

    conditions: dict[str, Callable[[], bool]] = {
        "claims do not work": mesh.claims_work,
        "the records differ": mesh.records_agree,
        "new messages on a topic do not arrive": topics_arrive,
        "mail does not arrive": lambda: not messages.undelivered(history),
    }
    for failure, condition in conditions.items():
        if not until(condition):
            history.mishaps.append(f"{failure}, {TIMEOUT:.0f} s after the clients have stopped")
    mesh.note_final_states()


def _outcome(seed: int, history: History) -> Outcome:
    codes = Counter(call.code for call in history.calls)
    say("answers: " + ", ".join(f"{count} {code}" for code, count in codes.most_common()))
    found = rules.check(history)
    failing, calm = len(list(health.while_failing(history))), len(health.while_calm(history))
    summary = (
        f"{sum(map(len, found.values()))} violations in {len(history.calls)} requests "
        f"and {len(history.faults)} faults; status checked {failing} times in a lasting failure "
        f"and {calm} times after one; {len(history.holds)} claims and tasks held during slow "
        f"faults{rules.tasks.summary(history)}{rules.commands.summary(history)}"
    )
    figures: dict[str, float] = {"requests": len(history.calls), "faults": len(history.faults)}
    return Outcome(seed, summary, figures, found)


def run(binary: Path, seed: int, only: list[faults.Fault], tasks: int, folder: Path) -> Outcome:
    """The logs and the history go into `folder`."""
    mode = "read_only" if seed % 2 else "available"
    setting = Setting(binary, folder, {"KNHK_MESH_PARTITION__MODE": mode})
    mesh, history = Mesh(Network(LOCAL, seed, DISK_MIB), setting), setting.history
    say(f"seed {seed}, with partition.mode {mode}")
    try:
        for _ in range(FIRST_MEMBERS):
            mesh.join("--inviter")
        mesh.await_voters(3)
        history.faults.append(Span("start", [], 0, now()))
        for node in mesh.members:
            mesh.use(node)
        steps = faults.plan(Random(seed), only)
        seconds = sum(step.seconds + step.calm for step in steps)
        workload = Workload(mesh, tasks, seconds)
        commands = Commands(mesh, tasks // TASKS_PER_COMMAND, seconds)
        workload.start()
        commands.start()
        time.sleep(2)
        _make_faults(mesh, steps, Random(f"{seed} victims"))
        workload.finish()
        commands.finish()
        _settle(mesh)
    except (RuntimeError, subprocess.TimeoutExpired) as error:
        history.mishaps.append(f"the run ended early: {error}")
    for node in mesh.members:
        node.quiet.set()
        node.gone.set()
    (folder / "history.json").write_text(json.dumps(dataclasses.asdict(history)))
    return _outcome(seed, history)
