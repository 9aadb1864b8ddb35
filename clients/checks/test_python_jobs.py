"""Whole jobs from Python: order, batches, results, logs, workers, and outages."""

import asyncio
import threading
from subprocess import DEVNULL

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import Empty, Incomplete, MeshError, NewTask, sync
from test_python import eventually, fails


@pytest.fixture
def mesh(ada):
    with sync.connect("coder", data_dir=ada.data_dir) as mesh:
        yield mesh


def drain(mesh, work=lambda body: body):
    """Does the tasks that are ready, and returns their ids."""
    ids = []
    with pytest.raises(Empty):
        while True:
            with mesh.take("q", wait=0) as task:
                ids.append(task.id)
                task.result = work(task.body)
    return ids


def test_priority_and_delay_decide_the_order(mesh):
    mesh.add_task("q", "x", id="late", priority=9, delay="1h")
    mesh.add_tasks("q", ["x", NewTask("x", priority=5)], batch="b", priority=-1)
    mesh.add_task("q", "x", id="usual")
    assert drain(mesh) == ["b-2", "usual", "b-1"]
    assert mesh.task("q", "late").priority == 9


def test_a_task_and_a_program_wait_for_a_batch(mesh):
    ids = mesh.add_tasks("q", map(str, range(300)), batch="part")
    assert ids == [f"part-{number}" for number in range(1, 301)]
    mesh.add_task("q", "sum", id="sum", after=["part"], priority=1)
    mesh.add_task("q", "other", id="other", delay="1h")
    order = []
    worker = threading.Thread(target=lambda: order.extend(drain(mesh)))
    worker.start()
    counts = mesh.wait_for_tasks("q", batch="part")
    worker.join()
    assert (counts.done, counts.waiting, order) == (300, 0, [*ids, "sum"])
    assert list(mesh.results("q", batch="part").values()) == list(map(str, range(300)))
    with fails("not_found"):
        mesh.wait_for_tasks("q", batch="prat")


@pytest.mark.parametrize("size", [1, 5_000, 40_000])
def test_a_known_id_with_another_body_is_a_conflict(mesh, size):
    old, new = "a" * size, "b" * size
    mesh.add_task("q", old, id="b-300")
    mesh.add_task("q", old, id="b-300")
    with fails("conflict"):
        mesh.add_task("q", new, id="b-300")
    for tasks, batch in [(["x"] * 299 + [new], "b"), ([NewTask(new, "b-300")], None)]:
        with pytest.raises(MeshError, match="b-300") as refused:
            mesh.add_tasks("q", iter(tasks), batch=batch)
        assert (refused.value.code, refused.value.details["added"]) == ("conflict", [])
    with fails("conflict"):
        mesh.add_tasks("q", [NewTask("x", "twice"), NewTask("y", "twice")])
    assert len(mesh.tasks("q")) == 1
    assert len(mesh.add_tasks("q", ["x"] * 299 + [old], batch="b")) == len(mesh.tasks("q")) == 300


def test_results_are_whole_or_raise(mesh, bob):
    sizes = [0, 5_000, 40_000, 3_000_000]
    mesh.add_tasks("q", ["é" * size for size in sizes], batch="b")
    with sync.connect(data_dir=bob.data_dir) as worker:
        drain(worker, lambda body: body.upper())
    expected = {f"b-{at}": "É" * size for at, size in enumerate(sizes, 1)}
    assert mesh.results("q") == expected
    assert mesh.files() == []
    mesh.add_task("q", "x", id="open")
    with pytest.raises(Incomplete, match="open") as incomplete:
        mesh.results("q")
    assert incomplete.value.details["results"] == expected
    assert incomplete.value.details["missing"] == {"open": "waiting"}


@pytest.mark.parametrize("size", [5_000, 40_000])
def test_single_and_followed_tasks_have_their_whole_payloads(mesh, size):
    body, checkpoint, result = (letter * size for letter in "bcr")
    mesh.add_task("q", body, id="a")
    with mesh.take("q") as task:
        task.save_checkpoint(checkpoint)
        assert mesh.task("q", "a").checkpoint == checkpoint
        task.result = result

    with mesh.follow_results("q") as followed:
        for task in (mesh.task("q", "a"), next(followed)):
            assert (task.body, task.result) == (body, result)


def test_history_and_logs_tell_why_an_attempt_failed(mesh, bob):
    mesh.add_task("q", "x", id="a")
    assert mesh.logs("q", "a").attempt == 0
    with sync.connect("worker", data_dir=bob.data_dir) as worker:
        with pytest.raises(KeyError), worker.take("q") as task:
            print("first", file=task.stdout)
            raise KeyError("why")
        with worker.take("q") as task:
            task.stdout.write(b"\xff" * 200_000 + b"end")
    task = mesh.task("q", "a")
    assert task.author == "coder@ada"
    assert [(it.worker, it.end) for it in task.history] == [
        ("worker@bob", "failed"),
        ("worker@bob", "done"),
    ]
    first, last = mesh.logs("q", "a", fence=task.history[0].fence), mesh.logs("q", "a")
    assert first.stdout == "first\n"
    assert first.stderr.startswith("Traceback") and 'raise KeyError("why")' in first.stderr
    assert last.stdout_bytes.endswith(b"\xff" * 65_000 + b"end")
    assert last.stdout_skipped + len(last.stdout_bytes) == 200_003


def test_logs_are_followed_live_through_all_attempts(mesh, bob):
    mesh.add_task("q", "x", id="a")
    with sync.connect(data_dir=bob.data_dir) as reader, reader.follow_logs("q", "a") as chunks:
        with pytest.raises(KeyError), mesh.take("q") as task:
            task.stdout.write(b"caf\xc3")
            assert next(chunks).text == "caf"
            task.stdout.write(b"\xa9")
            assert next(chunks).text == "é"
            (worker,) = reader.workers("q")
            assert (worker.name, worker.tasks) == ("coder@ada", ["a"])
            raise KeyError
        with mesh.take("q") as task:
            task.stdout.write("again")
        rest = list(chunks)
    assert [(it.kind, it.attempt, it.stream) for it in rest] == [
        ("output", 1, "stderr"),
        ("attempt", 2, "stdout"),
        ("output", 2, "stdout"),
    ]


def test_a_result_is_offered_after_an_outage_that_outlasts_the_lease(ada, caplog):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir, reconnect=PATIENCE) as mesh:
            await mesh.add_task("q", "x", id="a", attempts=1)

            def restart():
                eventually(lambda: "without its lease" in caplog.text)
                ada.start("up")

            async with mesh.take("q", ttl=2) as task:
                task.stdout.write("before")
                ada.run("down")
                restarting = asyncio.create_task(asyncio.to_thread(restart))
                task.result = "ok"
            await restarting
            assert await mesh.results("q") == {"a": "ok"}
            assert (await mesh.logs("q", "a")).stdout == "before"

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_a_worker_that_fails_where_others_succeed_tells_of_its_pause(ada, mesh, caplog):
    mesh.add_tasks("q", ["x"] * 200)
    ada.spawn("work", "q", "--", "sleep", "0.2", stdout=DEVNULL, stderr=DEVNULL)
    eventually(lambda: mesh.tasks("q", "done"))
    while "pauses" not in caplog.text:
        with pytest.raises((KeyError, Empty)), mesh.take("q", wait=2):
            raise KeyError
        assert mesh.queues()[0].waiting
    assert caplog.text.count("pauses") == 1


def test_a_worker_with_authors_takes_only_their_tasks(mesh, bob):
    with sync.connect("ci", data_dir=bob.data_dir) as other:
        other.add_task("q", "theirs", id="b")
    mesh.add_task("q", "ours", id="a")
    with mesh.take("q", authors=["ada"]) as task:
        assert (task.id, task.author) == ("a", "coder@ada")
    with pytest.raises(Empty), mesh.take("q", authors=["ada"], until_empty=True):
        pass
    with pytest.raises(MeshError, match="authors is empty"), mesh.take("q", authors=[]):
        pass
    theirs, ours = mesh.tasks("q")
    assert (theirs.state, theirs.signed_by) == ("waiting", bob.json("status")["node"])
    assert ours.signed_by == ours.result_signed_by != theirs.signed_by


def test_a_file_under_the_name_of_a_long_body_or_result_does_not_replace_it(mesh):
    mesh.add_task("q", "b" * 5_000, id="a")
    mesh.put_file(mesh.tasks("q")[0].body_file, b"swapped")
    assert drain(mesh) == ["a"]
    mesh.put_file(mesh.tasks("q")[0].result_file, b"swapped")
    assert mesh.results("q") == {"a": "b" * 5_000}


def test_results_come_as_a_stream_that_can_be_resumed(mesh):
    long = "x" * 100_000
    mesh.add_tasks("q", [NewTask("late", priority=-1), long, "b"], batch="b")
    with mesh.follow_results("q", batch="b", as_finished=True) as results:
        with mesh.take("q") as task:
            task.result = task.body
        first = next(results)
    assert (first.id, first.result) == ("b-2", long)
    drain(mesh)
    with mesh.follow_results("q", batch="b", after=first.cursor) as results:
        assert [it.result for it in results] == ["b", "late"]
    with mesh.follow_results("q") as results:
        assert [it.id for it in results] == ["b-1", "b-2", "b-3"]


def test_a_stream_of_results_tells_of_those_that_were_cleared(mesh):
    mesh.add_task("q", "a", id="b-1")
    drain(mesh)
    mesh.clear_queue("q")
    mesh.add_task("q", "b", id="b-2")
    mesh.cancel_task("q", "b-2")
    with mesh.follow_results("q", batch="b") as results:
        assert next(results).state == "cancelled"
        with pytest.raises(Incomplete):
            next(results)


def test_a_cursor_skips_nothing_in_a_queue_that_was_cleared_and_filled_again(mesh):
    cursor = None
    for bodies in ["a", "b"], ["c", "d", "e"]:
        mesh.add_tasks("q", bodies, batch="b")
        drain(mesh)
        with mesh.follow_results("q", after=cursor) as results:
            tasks = list(results)
        assert [it.result for it in tasks] == bodies
        cursor = tasks[-1].cursor
        mesh.clear_queue("q")


def test_clearing_does_not_cut_a_running_batch(mesh):
    mesh.add_tasks("q", ["1", "10"], batch="x")
    mesh.add_task("q", "sum", after=["x"])
    with mesh.take("q") as first:
        with mesh.take("q") as second:
            second.result = "10"
        assert mesh.clear_queue("q") == 0
        first.result = "1"
    assert mesh.results("q", batch="x") == {"x-1": "1", "x-2": "10"}
