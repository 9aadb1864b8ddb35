"""A machine is lost for good in the middle of a job."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from labs.faults import rules
from labs.faults.commands import Commands
from labs.faults.history import Span, now, say
from labs.faults.holders import holding
from labs.faults.node import Node
from labs.faults.workers import Workload
from labs.harness.line import path
from labs.harness.waiting import Failed, require, until

from .lab import FORM_TIMEOUT, Lab, claim, new_claim, repeating

TASKS_A_SECOND = 50
TASKS_PER_COMMAND = 40
# The laptops sleep for longer than it takes to notice that.
PAUSE, CLAIM_LIMIT = 12, 3
# From the loss of one of three voters to the next commit.
RESUME_LIMIT = 5


def survival(lab: Lab, tasks: int) -> None:
    """An always-on node is destroyed while it and two admins behind routers do tasks, 80 ms apart.

    After one command, no acknowledged task, result or done claim is missing, no fence goes back,
    and a replacement joins. That one grants claims within 3 s while both laptops are paused.
    """
    lab.shape = path(round_trip_ms=80)
    cloud, *laptops = lab.cloud_and_laptops("--admin")
    # A learner needs a moment for its first copy. If there is none, the loss will show that.
    until(lambda: _copies(cloud) == 3, 10)
    lab.figure("copies", _copies(cloud))
    with _job_that_loses(lab, cloud, tasks):
        time.sleep(lab.rng.uniform(0, 10))
        _recover(lab, lab.rng.choice(laptops))
        replacement = _replace(lab, lab.rng.choice(laptops))
        _pause(lab, laptops, replacement)


def voter_loss(lab: Lab, tasks: int) -> None:
    """One of two always-on nodes and a laptop is destroyed during a job, and nobody acts.

    Three seeds in a row lose the leader, the other always-on node and the laptop. Commits resume
    within 5 s, no acknowledged task, result or done claim is missing, and no fence goes back.
    """
    lab.shape = path(round_trip_ms=40)
    laptop = lab.two_clouds_and_laptop()[2]
    require("an always-on node leads", lambda: lab.mesh.voters()[:1] not in ([], [laptop]))
    clouds = [node for node in lab.mesh.voters() if node is not laptop]
    lost = [*clouds, laptop][lab.network.seed % 3]
    with _job_that_loses(lab, lost, tasks) as lost_at, ThreadPoolExecutor() as pool:
        resumed_at = max(pool.map(_next_commit, lab.mesh.members))
        lab.figure("resume_s", resumed_at - lost_at, most=RESUME_LIMIT)


def _next_commit(node: Node) -> float:
    require(f"{node.name} gets a claim", lambda: new_claim(node).ok, FORM_TIMEOUT, 0.05)
    return now()


@contextmanager
def _job_that_loses(lab: Lab, lost: Node, tasks: int) -> Iterator[float]:
    """Yields the time at which `lost` was destroyed. Afterwards, ends the job and judges it."""
    mesh, history = lab.mesh, lab.history
    survivors = [node for node in mesh.members if node is not lost]
    seconds = tasks / TASKS_A_SECOND
    workloads = Workload(mesh, tasks, seconds), Commands(mesh, tasks // TASKS_PER_COMMAND, seconds)
    with holding(survivors, ["task"]), repeating(_take_and_finish, mesh.members * 2, 0.01):
        for workload in workloads:
            workload.start()
        # Some tasks never start, because their dependencies fail.
        moment = lab.rng.randint(1, max(1, tasks * 9 // 10))
        require("the tasks advance", lambda: len(history.of("task_take")) >= moment, 600, 0.05)
        time.sleep(lab.rng.uniform(0, 0.2))
        fault = Span("loss_of_leaders", [lost.name], now())
        history.faults.append(fault)
        mesh.destroy(lost)
        lost_at = now()
        say(f"{lost.name} is destroyed, after {moment} attempts")
        lab.figure("results_before_the_loss", sum(call.ok for call in history.of("task_finish")))
        lab.figure("done_claims_before_the_loss", sum(call.ok for call in history.of("done")))
        yield lost_at
        fault.ended = now()
    for workload in workloads:
        workload.finish()
    mesh.note_final_states()
    _judge(lab, lost_at)


def _copies(node: Node) -> int:
    groups = (node.read("status") or {}).get("copies")
    return len(groups[0]["current"]) if groups else 1


def _take_and_finish(node: Node) -> None:
    taken = new_claim(node)
    if taken.ok:
        claim(node, taken.name, taken.token, "done")
    else:
        time.sleep(0.2)


def _recover(lab: Lab, admin: Node) -> None:
    require(f"{admin.name} misses the leader", lambda: admin.group().get("leader", "") is None)
    began = now()
    recovered = admin.run("leaders", "recover", "--yes")
    say(f"`leaders recover --yes` at {admin.name}:\n{recovered.stdout}{recovered.stderr}".strip())
    if recovered.returncode:
        raise Failed(f"`leaders recover --yes` has ended with code {recovered.returncode}")
    lab.figure("recovery_s", now() - began)
    require("claims work after the recovery", lab.mesh.claims_work)


def _replace(lab: Lab, admin: Node) -> Node:
    machine, began = lab.machine(), now()
    invitation = admin.invite("--admin", "--via", machine.address)
    node = lab.mesh.start("cloud2", machine, "join", invitation, "--always-on")
    require(
        "the replacement is the only voter",
        lambda: (
            [node.group().get(field) for field in ("leader", "voters")] == ["cloud2", ["cloud2"]]
        ),
        FORM_TIMEOUT,
    )
    say("the replacement leads")
    lab.figure("replacement_s", now() - began)
    return node


def _pause(lab: Lab, laptops: list[Node], replacement: Node) -> None:
    """Measures the longest wait for a claim, from the moment at which the laptops stop."""
    # Learners that are not in sync would delay nothing.
    require("both laptops keep copies again", lambda: _copies(replacement) == 3, FORM_TIMEOUT)
    for node in laptops:
        node.send(signal.SIGSTOP)
    end, since, longest = now() + PAUSE, now(), 0.0
    while now() < end:
        is_granted = new_claim(replacement, PAUSE).ok
        longest = max(longest, now() - since)
        time.sleep(0.1)
        since = now() if is_granted else since
    for node in laptops:
        node.send(signal.SIGCONT)
    lab.figure("claim_with_paused_laptops_s", longest, most=CLAIM_LIMIT)
    require("claims work after the pause", lab.mesh.claims_work)


def _judge(lab: Lab, lost_at: float) -> None:
    history, found = lab.history, rules.check(lab.history)
    # The rules compare the fences of one task. Across the loss, those of all tasks have to rise.
    takes = history.of("task_take")
    highest = max((call.token for call in takes if call.ended < lost_at), default=0)
    for call in takes:
        if call.began > lost_at and call.token <= highest:
            evidence = f"{call.name} got {call.token} after the loss, and a task {highest} before"
            found.setdefault("fences_rise", []).append(evidence)
    lab.outcome.violations |= found
    for name, rule in [
        ("missing_tasks", "task_stays"),
        ("missing_results", "one_result"),
        ("missing_long_results", "result_is_whole"),
        ("missing_done_claims", "done_stays"),
        ("lost_running_tasks", "held_task_lasts"),
        ("fences_gone_back", "fences_rise"),
    ]:
        lab.figure(name, len(found.get(rule, [])))
