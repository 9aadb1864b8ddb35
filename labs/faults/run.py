"""One seed, inside its namespaces."""

from __future__ import annotations

import dataclasses
import json
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from labs.harness.seeds import Outcome
from labs.harness.waiting import TIMEOUT, until

from . import copies, faults, rules
from .backlog import Backlog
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
        victims = faults.choose_victims(mesh, step.fault, rng)
        scene = faults.Scene(mesh, victims, step.seconds, rng)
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
    has_victims = fault in faults.LASTING + faults.WITH_ONE_VICTIM + copies.OF_COPIES
    whom = f" of {' and '.join(span.nodes)}" if has_victims else ""
    voters = " ".join(node.name for node in scene.mesh.voters())
    say(f"{span.kind}{whom}, {scene.seconds:.0f} s (voters: {voters})")
    scene.mesh.history.faults.append(span)
    fault(scene)
    span.ended = now()


def settle(mesh: Mesh) -> None:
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


def _run_five(mesh: Mesh, only: list[faults.Fault], tasks: int) -> None:
    for _ in range(FIRST_MEMBERS):
        mesh.join("--inviter")
    mesh.await_voters(3)
    mesh.history.faults.append(Span("start", [], 0, now()))
    for node in mesh.members:
        mesh.use(node)
    steps = faults.plan(Random(mesh.seed), only)
    seconds = sum(step.seconds + step.calm for step in steps)
    workload = Workload(mesh, tasks, seconds)
    commands = Commands(mesh, tasks // TASKS_PER_COMMAND, seconds)
    workload.start()
    commands.start()
    time.sleep(2)
    _make_faults(mesh, steps, Random(f"{mesh.seed} victims"))
    workload.finish()
    commands.finish()
    settle(mesh)


def _run_always_on(mesh: Mesh, only: list[faults.Fault]) -> None:
    copies.form(mesh)
    mesh.history.faults.append(Span("start", [], 0, now()))
    backlogs = [Backlog(mesh, node) for node in mesh.members]
    for backlog in backlogs:
        mesh.use(backlog.node)
        backlog.start()
    time.sleep(4)
    rng = Random(f"{mesh.seed} always on")
    for step in copies.plan(rng, only):
        victims = copies.choose_victims(mesh, step.fault, rng)
        copies.await_copies(mesh)
        _make_fault(step.fault, faults.Scene(mesh, victims, step.seconds, rng))
        time.sleep(step.calm)
    settle(mesh)
    rng.choice(backlogs).note_final_tasks()


@contextmanager
def _judged(network: Network, setting: Setting, outcome: Outcome) -> Iterator[Mesh]:
    """A new mesh. At the end its nodes are killed, and `outcome` gets what its history shows."""
    setting.logs.mkdir(exist_ok=True)
    mesh, history = Mesh(network, setting), setting.history
    try:
        yield mesh
    except (RuntimeError, subprocess.TimeoutExpired) as error:
        history.mishaps.append(f"the run ended early: {error}")
    for node in mesh.members:
        node.quiet.set()
        node.gone.set()
    (setting.logs / "history.json").write_text(json.dumps(dataclasses.asdict(history)))
    _judge(history, outcome)
    for node in mesh.members:
        node.stop(signal.SIGKILL)


def _judge(history: History, outcome: Outcome) -> None:
    codes = Counter(call.code for call in history.calls)
    say("answers: " + ", ".join(f"{count} {code}" for code, count in codes.most_common()))
    found = rules.check(history)
    for rule, evidence in found.items():
        outcome.violations.setdefault(rule, []).extend(evidence)
    failing, calm = len(list(health.while_failing(history))), len(health.while_calm(history))
    held = f"; {len(history.holds)} claims and tasks held during slow faults"
    outcome.summary += (
        f"{sum(map(len, found.values()))} violations in {len(history.calls)} requests "
        f"and {len(history.faults)} faults; status checked {failing} times in a lasting failure "
        f"and {calm} times after one{held if history.holds else ''}"
    ) + "".join(part.summary(history) for part in (rules.tasks, rules.commands, rules.backlog))
    for name, count in [("requests", len(history.calls)), ("faults", len(history.faults))]:
        outcome.figures[name] = outcome.figures.get(name, 0) + count


def run(binary: Path, seed: int, only: list[faults.Fault], tasks: int, folder: Path) -> Outcome:
    """Runs two meshes, one after the other. Their logs and histories go into `folder`."""
    network, outcome = Network(LOCAL, seed, DISK_MIB), Outcome(seed)
    if (chosen := [fault for fault in only if fault in faults.ALL]) or not only:
        mode = "read_only" if seed % 2 else "available"
        say(f"seed {seed}, with five nodes and partition.mode {mode}")
        setting = Setting(binary, folder, {"KNHK_MESH_PARTITION__MODE": mode})
        with _judged(network, setting, outcome) as mesh:
            _run_five(mesh, chosen, tasks)
    if (chosen := [fault for fault in only if fault in copies.ALL]) or not only:
        say(f"seed {seed}, with an always-on node and two learners")
        outcome.summary += "\n  with one voter: " if outcome.summary else "with one voter: "
        with _judged(network, Setting(binary, folder / "always-on"), outcome) as mesh:
            _run_always_on(mesh, chosen)
    return outcome
