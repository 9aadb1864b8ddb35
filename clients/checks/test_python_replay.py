"""Functions that loop, branch and are deployed while they wait for subtasks."""

import asyncio
import datetime
import logging
import random
import subprocess
from collections import Counter
from dataclasses import dataclass

import pytest
from conftest import PATIENCE
from knhk_mesh import NeedsInput, RetryLater, TaskFailed, _subtasks, current_task
from pydantic import BaseModel
from test_python_functions import mesh as mesh
from test_python_workers import until


@pytest.fixture
def warnings(caplog):
    """Returns the warnings of the client so far."""
    _subtasks._warned_of_sharing.clear()
    caplog.set_level(logging.WARNING, "knhk_mesh")
    return lambda: [it.getMessage() for it in caplog.records if it.levelno == logging.WARNING]


class Tools:
    """The tests fail until the code was edited."""

    def __init__(self):
        self.calls = Counter()

    def __call__(self, tool):
        self.calls[str(tool)] += 1
        return "fail" if tool == "test" and not self.calls["edit"] else "pass"


def run_once(mesh, function, queue="q"):
    """One start of a function."""
    with mesh.take(queue) as task:
        task.result = function(task.value)


def loop(rounds, saves, names_rounds):
    def run(_):
        task = current_task()
        results = task.checkpoint or []
        for tools in rounds[len(results) :]:
            batch = str(len(results)) if names_rounds else None
            results = [*results, task.subtasks("tools", tools, batch=batch)[0]]
            if saves:
                task.save_checkpoint(results)
        return results

    return run


@pytest.mark.parametrize("saves", [False, True])
def test_rounds_with_names_run_each_and_without_a_warning(mesh, warnings, saves):
    tools, root = Tools(), mesh.submit("q", "")
    agent = loop([["test"], ["edit"], ["test"]], saves, names_rounds=True)
    mesh.work({"q": agent, "tools": tools}, until_empty=True)

    assert root.result() == ["fail", "pass", "pass"]
    assert (tools.calls, warnings()) == ({"test": 2, "edit": 1}, [])


@pytest.mark.parametrize("between", [1, 3])
def test_a_round_that_repeats_a_skipped_one_fails_with_the_remedy(mesh, between):
    root = mesh.submit("q", "")
    rounds = [["test"], *[[f"edit {it}"] for it in range(between)], ["test"]]
    mesh.work({"q": loop(rounds, True, False), "tools": Tools()}, until_empty=True)
    with pytest.raises(TaskFailed, match="pass the round as `batch`"):
        root.result()


@pytest.mark.parametrize("saves", [False, True])
def test_a_result_that_two_rounds_share_is_a_warning(mesh, warnings, saves):
    root = mesh.submit("q", "")
    agent = loop([["test", "read"], ["edit"], ["test"]], saves, names_rounds=False)
    mesh.work({"q": agent, "tools": Tools()}, until_empty=True)

    assert root.result() == ["fail", "pass", "fail"]
    (warning,) = warnings()
    assert root.id in warning and "`batch`" in warning


def test_rounds_with_one_name_after_a_call_that_is_replayed_are_a_warning(mesh, warnings):
    def agent(_):
        task = current_task()
        task.subtasks("tools", ["set up"], batch="tools")
        for round in range(task.checkpoint or 0, 3):
            task.subtasks("tools", [["test", "edit", "test"][round]], batch="tools")
            task.save_checkpoint(round + 1)

    mesh.submit("q", "")
    mesh.work({"q": agent, "tools": Tools()}, until_empty=True)
    assert ["`batch`" in it for it in warnings()] == [True]


def test_the_checkpoints_of_one_branch_do_not_fail_another(mesh):
    async def rounds(task):
        for round in range(task.checkpoint or 0, 3):
            await task.subtasks("tools", ["edit"], batch=str(round))
            await task.save_checkpoint(round + 1)

    async def slow(task):
        await asyncio.sleep(0.15)
        return await task.subtasks("tools", ["read"])

    async def agent(_):
        return await asyncio.gather(rounds(current_task()), slow(current_task()))

    tools, root = Tools(), mesh.submit("q", "")
    mesh.work({"q": agent, "tools": tools}, until_empty=True)
    assert (root.result(), tools.calls) == ([None, ["pass"]], {"edit": 3, "read": 1})


def test_a_check_that_is_not_repeated_after_a_pause_is_a_warning(mesh, warnings):
    starts = []

    def polls(_):
        current_task().subtasks("tools", ["test"])
        starts.append(1)
        if len(starts) < 3:
            raise RetryLater(0.01)

    mesh.submit("q", "")
    mesh.work({"q": polls, "tools": Tools()}, until_empty=True)
    assert ["have not run since" in it for it in warnings()] == [True]


def test_branches_with_awaits_and_results_of_any_size_pay_once(mesh, warnings):
    calls = Counter()

    def sub(item):
        calls[item] += 1
        return item + "." * random.Random(item).choice([0, 6_000, 100_000])

    async def branch(name):
        for step in ["fetch", "summarise", "check"]:
            await asyncio.sleep(random.uniform(0, 0.15))
            item = f"{step} {name}"
            (result,) = await current_task().subtasks("sub", [item], stop_if_changed=True)
        return result.rstrip(".")

    async def parent(job):
        return await asyncio.gather(*(branch(f"{job}/{it}") for it in range(8)))

    roots = [mesh.submit("q", job, attempts=1) for job in range(4)]
    mesh.work({"q": parent, "sub": sub}, concurrency=8, until_empty=True)

    for job, root in enumerate(roots):
        assert root.result() == [f"check {job}/{it}" for it in range(8)]
    assert (len(calls), set(calls.values()), warnings()) == (4 * 8 * 3, {1}, [])


def test_items_may_come_in_another_order_at_each_start(mesh, warnings):
    def crawl(_):
        found = []
        for depth in range(4):
            links = random.sample([f"{depth}/{it}" for it in range(6)], 6)
            assert current_task().subtasks("sub", links) == [it.upper() for it in links]
            found += links
        return len(found)

    root = mesh.submit("q", "", attempts=1)
    mesh.work({"q": crawl, "sub": str.upper}, until_empty=True)
    assert (root.result(), len(mesh.tasks("sub")), warnings()) == (24, 24, [])


def refunds(item, **options):
    def run(_):
        task = current_task()
        task.subtasks("tools", [item], **options)
        if not task.replies:
            raise NeedsInput("Tell the customer?", checkpoint="the draft")
        return "told"

    return run


def pay_and_wait_for_a_deploy(mesh, tools):
    root = mesh.submit("q", "")
    run_once(mesh, refunds({"order": 7}))
    mesh.work("tools", tools, until_empty=True)
    run_once(mesh, refunds({"order": 7}))
    mesh.reply_to_task("q", root.id, "yes")
    return root


def test_a_deploy_that_pays_again_warns_in_the_log_and_at_the_task(ada, mesh, warnings):
    tools = Tools()
    root = pay_and_wait_for_a_deploy(mesh, tools)
    mesh.work({"q": refunds({"order": 7, "note": ""}), "tools": tools}, until_empty=True)

    assert (root.result(), sum(tools.calls.values())) == ("told", 2)
    assert ["in place of finished ones (1 in tools)" in it for it in warnings()] == [True]
    assert "in place of 1 finished subtask" in ada.run("task", "show", "q", root.id).stdout


def test_a_deploy_stops_before_it_pays_again_until_a_person_retries(mesh):
    tools = Tools()
    root = pay_and_wait_for_a_deploy(mesh, tools)
    agents = {"q": refunds({"order": 7, "note": ""}, stop_if_changed=True), "tools": tools}
    mesh.work(agents, until_empty=True)
    with pytest.raises(TaskFailed, match=f"task retry q {root.id}"):
        root.result()
    assert len(mesh.tasks("tools")) == 1

    mesh.retry_task("q", root.id)
    mesh.work(agents, until_empty=True)
    assert (root.result(), len(mesh.tasks("tools"))) == ("told", 2)


class Step(BaseModel):
    url: str
    day: datetime.date


@dataclass
class Point:
    x: float


@pytest.mark.parametrize(
    "item",
    [Step(url="a", day=datetime.date(2020, 1, 2)), Point(1.0), (1, 2), {"b", "a"}, {"1": "a"}],
    ids=lambda it: type(it).__name__,
)
def test_an_item_from_a_checkpoint_is_the_same_item(mesh, warnings, item):
    def parent(_):
        task = current_task()
        plan = task.checkpoint
        if plan is None:
            plan = [item]
            task.save_checkpoint(plan)
        return task.subtasks("tools", plan, stop_if_changed=True)

    root = mesh.submit("q", "")
    mesh.work({"q": parent, "tools": Tools()}, until_empty=True)
    assert (root.result(), len(mesh.tasks("tools")), warnings()) == (["pass"], 1, [])


def test_the_question_of_a_grandchild_shows_at_the_root(ada, mesh):
    root = mesh.submit("q", "")
    run_once(mesh, lambda _: current_task().subtasks("middle", ["m"]))
    run_once(mesh, lambda _: current_task().subtasks("leaves", ["l"]), "middle")
    waiting = ada.spawn("task", "wait", "q", root.id, stderr=subprocess.PIPE, text=True)
    with mesh.take("leaves") as leaf:
        raise NeedsInput("May I \x1b[31mdelete it?")

    assert leaf.parent.startswith("middle/sub.")
    (asked,) = mesh.task("q", root.id).subtask_questions
    assert (asked.queue, asked.id) == ("leaves", leaf.id)
    assert any("delete it?" in line for line in waiting.stderr)
    shown = ada.run("task", "show", "q", root.id).stdout
    assert f"task reply leaves {leaf.id}" in shown and "\x1b" not in shown
    with pytest.raises(TimeoutError, match=f"delete it.*task reply leaves {leaf.id}"):
        root.result(timeout=0)

    mesh.reply_to_task("leaves", leaf.id, "yes")
    until(lambda: not mesh.task("q", root.id).subtask_questions)
    mesh.cancel_task("q", root.id)
    assert waiting.wait(PATIENCE) == 1
