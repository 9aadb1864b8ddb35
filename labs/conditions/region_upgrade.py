"""Three regions of the last release are upgraded node by node, while agents work on every node."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path

from labs.faults.commands import Commands
from labs.faults.history import Span, now, say
from labs.faults.node import Node
from labs.faults.run import settle
from labs.faults.workers import Workload
from labs.harness.waiting import Failed, require

from .lab import FORM_TIMEOUT, Lab, nonces, repeating, succeed
from .payloads import PayloadJob
from .region_loss import SLOWDOWN, Agents, check_readable, judge
from .sites import Sites

PER_REGION = 3
TASKS_A_SECOND = 10
# The job is this many steps longer than the restarts, so that it meets the new protocol version.
EXTRA_STEPS = 4


def region_upgrade(lab: Lab, seconds: int) -> None:
    """Nine nodes of the release in $RELEASED_BIN, in three regions, are upgraded during a job.

    Nothing acknowledged is lost, and the protocol version rises only after the last node.
    """
    mesh = lab.mesh
    old, new = _released_binary(), mesh.setting.binary
    old_version, new_version = _protocol_of(old), _protocol_of(new)
    mesh.setting.binary = old
    sites = Sites(lab, PER_REGION)
    _await_version(lab, old_version)
    for node in mesh.members:
        _store_regional_work(node)
        succeed(node, "PUT", "agents/oracle", {"skills": []})

    duration = (len(mesh.members) + EXTRA_STEPS) * seconds
    job = Workload(mesh, TASKS_A_SECOND * duration, duration)
    commands = Commands(mesh, duration // 3, duration)
    payloads = PayloadJob(lab)
    job.start()
    commands.start()
    payloads.start_workers()
    for node in mesh.members:
        mesh.use(node, SLOWDOWN)

    agents, began = Agents(lab), now()
    order = lab.rng.sample(mesh.members, len(mesh.members))
    with (
        repeating(agents.work, mesh.members, 6),
        repeating(agents.answer, mesh.members, 1),
        repeating(payloads.add, mesh.members, 6),
    ):
        for step, node in enumerate(order, 1):
            time.sleep(max(0, began + step * seconds - now()))
            if (versions := _versions(lab)) != {old_version}:
                lab.outcome.violate("version_waits_for_all", f"{versions} before {node.name}")
            _upgrade(sites, node, new)

        _await_version(lab, new_version)
        upgraded = now()
        job.finish()
        commands.finish()

    if not any(call.ok and call.began > upgraded for call in lab.history.of("task_finish")):
        lab.outcome.violate("job_spans_upgrade", "the job ended first; raise DURATION")

    payloads.finish()
    settle(mesh)
    check_readable(lab, agents.files)
    for node in mesh.members:
        _check_region(lab, node, sites.region_of(node))
    judge(lab)
    lab.figure("files", len(agents.files))
    lab.figure("upgrade_s", upgraded - began)


def _released_binary() -> Path:
    path = Path(os.environ.get("RELEASED_BIN", ""))
    if not path.is_file():
        raise Failed("RELEASED_BIN has to name a binary of the last release")
    return path.resolve()


def _protocol_of(binary: Path) -> int:
    printed = subprocess.check_output([binary, "-o", "json", "--version"])
    return int(json.loads(printed)["protocol"])


def _versions(lab: Lab) -> set[int]:
    return {succeed(node, "GET", "status")["mesh_version"] for node in lab.mesh.members}


def _await_version(lab: Lab, version: int) -> None:
    what = f"the mesh has protocol version {version}"
    require(what, lambda: _versions(lab) == {version}, FORM_TIMEOUT, 1)


def _upgrade(sites: Sites, node: Node, binary: Path) -> None:
    """The last step of docs/UPGRADING.md, as systemd does it."""
    span = Span("upgrade", [node.name], now())
    node.history.faults.append(span)
    node.send(signal.SIGTERM)
    node.await_end()

    node.binary = binary
    sites.start(node)
    what = f"`status --check` succeeds at {node.name}"
    require(what, lambda: node.run("status", "--check").returncode == 0, FORM_TIMEOUT, 1)
    span.ended = now()
    say(f"{node.name} is upgraded")


def _store_regional_work(node: Node) -> None:
    """A done claim and a waiting task, both named after the node. The job uses the mesh's scope."""
    nonce = next(nonces)
    for action in ("take", "done"):
        body = {"action": action, "nonce": nonce, "ttl_ms": 30_000}
        succeed(node, "POST", f"claims/{node.name}?scope=region", body)

    task = {"id": node.name, "body": "near"}
    succeed(node, "POST", "queues/near?scope=region", {"tasks": [task]})


def _check_region(lab: Lab, node: Node, names: set[str]) -> None:
    """The node has the regional claims, tasks and values of the nodes with these `names`."""
    claims = succeed(node, "GET", "claims?scope=region")
    done = {claim["name"] for claim in claims if claim["state"] == "done"}
    if done != names:
        lab.outcome.violate("regional_claims_stay", f"{node.name} lists {done}")

    tasks = {task["id"] for task in succeed(node, "GET", "tasks?queue=near&scope=region")}
    if tasks != names:
        lab.outcome.violate("regional_tasks_stay", f"{node.name} lists {tasks}")

    keys = {item["key"] for item in succeed(node, "GET", "keys?scope=region")}
    for call in lab.history.of("regional_value"):
        if call.ok and call.node in names and call.name not in keys:
            lab.outcome.violate("regional_values_stay", f"{node.name} lacks {call.name}")
