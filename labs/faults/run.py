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

from labs.harness.node import environment_in
from labs.harness.waiting import TIMEOUT, until

from . import faults, machines, rules
from .clients import publish
from .commands import Commands
from .history import FinalState, History, Span, now
from .mesh import Mesh
from .node import Setting
from .rules import health, messages
from .workers import Workload

MACHINES = 7
FIRST_MEMBERS = 5
SHOWN_PER_RULE = 3
TASKS_PER_COMMAND = 40


def _say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S', time.gmtime())} {now():6.1f} s  {text}", flush=True)


def _make_faults(mesh: Mesh, steps: list[faults.Step], rng: Random) -> None:
    for step in steps:
        victims = faults.choose_victims(mesh, rng)
        span = Span(step.fault.__name__, [node.name for node in victims], now())
        whom = f" of {' and '.join(span.nodes)}" if step.fault in faults.LASTING else ""
        voters = " ".join(node.name for node in mesh.voters())
        _say(f"{span.kind}{whom}, {step.seconds:.0f} s (voters: {voters})")
        mesh.history.faults.append(span)
        step.fault(faults.Scene(mesh, victims, step.seconds))
        span.ended = now()
        time.sleep(step.calm)


def _settle(mesh: Mesh) -> None:
    """Waits until everything has arrived, and notes what each member holds."""
    history, members = mesh.history, mesh.members
    for node in members:
        node.quiet.set()
    for node in members:
        node.stop_writers()
    last = {publish(node).token for node in members}
    take = {"action": "take", "nonce": 1, "ttl_ms": 1000}

    def claims_work() -> bool:
        return all(
            node.ask("POST", f"claims/last/{node.name}", take)[0] == "ok" for node in members
        )

    def records_agree() -> bool:
        digests = [node.read("digest") for node in members]
        return all(digest and digest == digests[0] for digest in digests)

    def topics_arrive() -> bool:
        newest = {one.node: {token for _, token in one.events} for one in history.subscriptions}
        return all(last <= newest[node.name] for node in members)

    conditions: dict[str, Callable[[], bool]] = {
        "claims do not work": claims_work,
        "the records differ": records_agree,
        "new messages on a topic do not arrive": topics_arrive,
        "mail does not arrive": lambda: not messages.undelivered(history),
    }
    for failure, condition in conditions.items():
        if not until(condition):
            history.mishaps.append(f"{failure}, {TIMEOUT:.0f} s after the clients have stopped")
    for node in members:
        keys = {one["key"]: one["value"] for one in node.read("keys", TIMEOUT) or []}
        claims = node.read("claims", TIMEOUT) or []
        done = {one["name"]: one["fence"] for one in claims if one["state"] == "done"}
        history.finals.append(FinalState(node.name, keys, done))


def _report(seed: int, history: History) -> bool:
    outcomes = Counter(call.code for call in history.calls)
    _say("answers: " + ", ".join(f"{count} {code}" for code, count in outcomes.most_common()))
    found = rules.check(history)
    for rule, texts in found.items():
        for text in texts[:SHOWN_PER_RULE]:
            print(f"VIOLATION of {rule} ({len(texts)} times): {text}")
    failing, calm = len(list(health.while_failing(history))), len(health.while_calm(history))
    print(
        f"seed {seed}: {sum(map(len, found.values()))} violations in {len(history.calls)} requests "
        f"and {len(history.faults)} faults; status checked {failing} times in a lasting failure "
        f"and {calm} times after one{rules.tasks.summary(history)}"
        f"{rules.commands.summary(history)}"
    )
    return not found


def run(binary: Path, seed: int, only: list[faults.Fault], tasks: int, folder: Path) -> bool:
    """Returns whether all rules were kept. The logs and the history go into `folder`."""
    mode = "read_only" if seed % 2 else "available"
    environment = environment_in(Path("/run"))
    environment |= {"XDG_DATA_HOME": "/run", "KNHK_MESH_PARTITION__MODE": mode}
    history = History()
    mesh = Mesh(machines.build(MACHINES), Setting(binary, environment, folder, history), seed)
    _say(f"seed {seed}, with partition.mode {mode}")
    try:
        for _ in range(FIRST_MEMBERS):
            mesh.join()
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
    return _report(seed, history)
