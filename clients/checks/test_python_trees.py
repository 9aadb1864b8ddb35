"""A tree of subtasks on three nodes, while workers and the leader end."""

import os
import signal
import time

import pytest
from conftest import PATIENCE
from knhk_mesh import sync
from test_python_processes import start as start
from test_python_workers import until

# Each task above the leaves has so many subtasks.
WIDTH = 10 if os.environ.get("KNHK_TEST_LARGE") else 4
LEAVES = WIDTH**3
MODULE = """
import os, time
from knhk_mesh import current_task

def run(path):
    task = current_task()
    if len(path) < 3:
        return sum(task.subtasks("q", [path + str(it) for it in range({width})], attempts=10))

    with open("{log}", "a") as log:
        print(task.id, task.fence, time.time(), file=log)
    # The test lets the job go on in steps, so that each fault meets running leaves.
    with open("{log}") as log:
        quarter = min(3, len(log.readlines()) * 4 // {width} ** 3)
    while not os.path.exists("{log}." + str(quarter)):
        task.check()
        time.sleep(0.05)
    time.sleep(0.02)
    return 1
"""


class Job:
    def __init__(self, folder):
        self.log = folder / "leaves"
        self.log.touch()
        self.module = MODULE.format(width=WIDTH, log=self.log)

    def starts(self):
        """The id, the fence and the time of each start of a leaf."""
        rows = [line.split() for line in self.log.read_text().splitlines()]
        return [(id, int(fence), float(at)) for id, fence, at in rows]

    def allow_quarter(self, number):
        self.log.with_suffix(f".{number}").touch()


@pytest.fixture
def three(machines, ada, bob):
    cy = machines()
    cy.start("join", ada.json("invite")["invitation"], "--name", "cy", "--bind", "127.0.0.1:0")
    until(lambda: len(ada.json("leaders")[0]["voters"]) == 3)
    return {"ada": ada, "bob": bob, "cy": cy}


def test_a_tree_finishes_on_one_slot(ada, start, tmp_path):
    job = Job(tmp_path)
    for quarter in range(4):
        job.allow_quarter(quarter)

    start(ada, module=job.module)
    with sync.connect(data_dir=ada.data_dir) as mesh:
        assert mesh.submit("q", "").result(5 * PATIENCE) == LEAVES
    assert len(job.starts()) == LEAVES


def test_no_committed_leaf_runs_again_through_a_kill_a_deploy_and_an_election(
    three, start, tmp_path
):
    job = Job(tmp_path)
    leader = three.pop(three["ada"].json("leaders")[0]["leader"])
    first, second = three.values()

    def serve(machine):
        return start(machine, "--concurrency", "4", "--ttl", "5s", module=job.module)

    def run_quarter(number):
        before = len(job.starts())
        job.allow_quarter(number)
        until(lambda: len(job.starts()) > before + 4)

    with sync.connect(data_dir=first.data_dir) as mesh:
        root = mesh.submit("q", "", attempts=10)
        killed, deployed = serve(first), serve(second)
        run_quarter(0)
        killed.kill()
        serve(first)
        run_quarter(1)
        deployed.terminate()
        serve(second)
        run_quarter(2)
        os.kill(leader._processes[0].pid, signal.SIGKILL)
        job.allow_quarter(3)

        assert root.result(5 * PATIENCE) == LEAVES
        committed = {task.id: task.fence for task in mesh.tasks("q")}

    assert len({id for id, _, _ in job.starts()}) == LEAVES
    assert all(fence <= committed[id] for id, fence, _ in job.starts())


def test_no_leaf_is_handed_out_after_its_root_is_cancelled(three, start, tmp_path):
    job = Job(tmp_path)
    job.allow_quarter(0)
    for machine in three.values():
        start(machine, "--concurrency", "2", module=job.module)

    with sync.connect(data_dir=three["bob"].data_dir) as mesh:
        root = mesh.submit("q", "")
        until(lambda: len(job.starts()) > WIDTH)
        cancelled_at = time.time()
        mesh.cancel_task("q", root.id)

        tasks = mesh.tasks("q")
        assert {task.state for task in tasks} <= {"done", "cancelled"}
        # This task is taken after every leaf that a worker may still have had.
        for quarter in range(4):
            job.allow_quarter(quarter)
        assert mesh.submit("q", "000").result(PATIENCE) == 1

    fences = {task.id: task.fence for task in tasks}
    leaves = [(id, fence, at) for id, fence, at in job.starts() if id in fences]
    assert all(fence <= fences[id] for id, fence, _ in leaves)
    print(f"the last leaf began {leaves[-1][2] - cancelled_at:.3f} s after the cancellation")
