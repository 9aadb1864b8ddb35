"""Today's worker resumes the parents that the Python client of a release has left waiting.

crates/cli/tests/released/make-payloads.sh says what the folders hold.
"""

import subprocess
import sys
import time

import pytest
from conftest import PATIENCE, ROOT

RELEASED = ROOT / "crates/cli/tests/released"
RELEASES = sorted(archive.parent.name for archive in RELEASED.glob("*/payloads.tar.gz"))
# An hour after the folders were made, in seconds since 1970.
THEN = 1_767_225_600 + 3_600


def start_stored_node(machine, release, source):
    """Starts the voter, its learner or its backup, and returns the environment of a worker."""
    home, plain_env = machine.home, dict(machine.env)
    subprocess.run(["tar", "-xzf", RELEASED / release / "payloads.tar.gz", "-C", home], check=True)
    then = ["cc", "-shared", "-fPIC", "-o", home / "then.so", RELEASED.parent / "compat/then.c"]
    subprocess.run(then, check=True)
    machine.env["LD_PRELOAD"] = str(home / "then.so")
    machine.env["CLOCK_SHIFT"] = str(THEN - int(time.time()))
    machine.env["BIRTH_TIME"] = "2" if source == "backup" else "1"

    machine.data_dir.parent.mkdir(parents=True)
    if source == "backup":
        machine.run("restore", "una.backup", "--newest")
    else:
        (home / {"voter": "una", "learner": "val"}[source]).rename(machine.data_dir)

    machine.start("up", "--bind", "127.0.0.1:0")
    if source != "voter":
        machine.run("leaders", "recover", "--yes", "--timeout", "1m")
    return plain_env


def assert_parents_resume(machine, language, worker, env):
    """The parents of `early` are in a snapshot, and those of `late` only in the log."""

    def subtasks(queue):
        listed = machine.json("task", "list", f"{queue}-parts", "--timeout", "1m")
        return {task["id"]: task for task in listed}

    queues = [f"early-{language}", f"late-{language}"]
    before = {queue: subtasks(queue) for queue in queues}
    command = [*worker, *queues, *(f"{queue}-parts" for queue in queues)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr

    for queue in queues:
        parent = machine.json("task", "show", queue, "parent")
        assert (parent["state"], parent["attempts"]) == ("done", 1), parent
        assert sorted(parent["result"].split()) == ["then"] * 7 + ["today"] * 3

        after = subtasks(queue)
        assert after.keys() == before[queue].keys()
        assert [task["attempts"] for task in after.values()] == [1] * 10
        for id, task in before[queue].items():
            if task["state"] == "done":
                assert (after[id]["fence"], after[id]["result"]) == (task["fence"], "then")


@pytest.mark.skipif(sys.platform != "linux", reason="only there can the clock be shifted")
@pytest.mark.parametrize("source", ["voter", "learner", "backup"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_parent_runs_no_subtask_again_and_adds_none_twice(machine, release, source):
    env = start_stored_node(machine, release, source)
    env["PYTHONPATH"] = str(ROOT / "clients/python/src")
    worker = [sys.executable, "-B", RELEASED / "parents/worker.py"]
    assert_parents_resume(machine, "python", worker, env)
