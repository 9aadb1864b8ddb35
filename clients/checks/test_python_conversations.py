"""The tasks of a key are a conversation, which has a last result, and can be stopped or deleted."""

import asyncio

import pytest
from conftest import PATIENCE
from knhk_mesh import GiveUp, NewTask, TaskFailed, _queues, current_task, sync
from test_python import fails
from test_python_functions import Point, worker
from test_python_functions import mesh as mesh
from test_python_workers import until


def test_a_turn_gets_the_last_result_of_its_key_in_each_start(ada, mesh):
    async def turn(text):
        task = current_task()
        history = await task.previous() or []
        await task.wait_for("sleep", timeout=0.01)
        if text == "refused":
            raise GiveUp(text)
        return [*history, text]

    long = "x" * 100_000
    with worker(ada, "q", turn, concurrency=2):
        futures = [mesh.submit("q", it, key="a") for it in (long, "refused", "third")]
        assert mesh.submit("q", "other", key="b").result(PATIENCE) == ["other"]
        assert futures[-1].result(PATIENCE) == [long, "third"]

        mesh.clear_queue("q")
        assert mesh.submit("q", "fourth", key="a").result(PATIENCE) == [long, "third", "fourth"]
        mesh.forget("q", key="a")
        assert mesh.submit("q", "anew", key="a").result(PATIENCE) == ["anew"]


def test_the_last_result_has_a_type_and_needs_a_key(mesh):
    for key in ("a", "a", None):
        mesh.submit("q", "", key=key)
    for expected in (None, Point(1, 2)):
        with mesh.take("q") as task:
            assert task.previous(Point) == expected
            task.result = Point(1, 2)
    with mesh.take("q") as task, fails("usage"):
        task.previous()


def test_tasks_are_listed_cancelled_and_forgotten_by_key_or_prefix(mesh, monkeypatch):
    monkeypatch.setattr(_queues, "PAGE", 2)
    keys = ["acme/2", "acme/1", "other/1", "acme/2", "acme/1", "acme/1", None]
    mesh.add_tasks("q", [NewTask("", id=str(at), key=key) for at, key in enumerate(keys)])

    def ids(state=None, **keys):
        return "".join(it.id for it in mesh.tasks("q", state, **keys))

    assert (ids(key="acme/1"), ids(key_prefix="acme/"), ids(key="acme/")) == ("145", "14503", "")
    assert mesh.cancel_tasks("q", key="acme/2") == 2
    assert ids("cancelled", key_prefix="acme/") == "03"
    assert mesh.forget("q", key_prefix="acme/") == 5
    assert mesh.forget("q", ["2", "unknown"]) == 1
    assert ids() == "6"
    assert mesh.cancel_tasks("new", key_prefix="a") == mesh.forget("new", key="a") == 0


def test_no_mistake_selects_all_tasks(mesh):
    mesh.add_task("q", "", key="a")
    for call in (mesh.tasks, mesh.cancel_tasks, mesh.forget):
        for keys in ({"key": ""}, {"key_prefix": ""}):
            with fails("usage"):
                call("q", **keys)
    for call in (mesh.cancel_tasks, mesh.forget):
        for keys in ({}, {"key": None}, {"key": "a", "key_prefix": "a"}, {"key": 7}):
            with pytest.raises(TypeError):
                call("q", **keys)
    assert [it.state for it in mesh.tasks("q")] == ["waiting"]


def test_forgetting_a_running_turn_stops_it_and_leaves_nothing(ada, mesh):
    events = []

    async def turn(_):
        task = current_task()
        await task.step("model", lambda: "private")
        await task.subtasks("tools", ["private"])
        try:
            events.append("began")
            await asyncio.Event().wait()
        finally:
            events.append("stopped")

    future = mesh.submit("q", "private", id="t", key="a")
    with worker(ada, {"q": turn, "tools": str}, ttl=9 * PATIENCE):
        until(lambda: events)
        with sync.connect("other", data_dir=ada.data_dir) as other:
            assert other.forget("q", "t") == 1
        until(lambda: "stopped" in events)

        assert mesh.tasks("q") == mesh.tasks("tools") == []
        for read in (future.result, lambda: mesh.steps("q", "t")):
            with fails("not_found"):
                read()

        # The key is free long before the end of the lease.
        second = mesh.submit("q", "", key="a")
        until(lambda: events.count("began") == 2)
        second.cancel()
        with pytest.raises(TaskFailed, match="cancelled"):
            second.result(PATIENCE)
