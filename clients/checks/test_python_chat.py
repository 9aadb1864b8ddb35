"""The chat agent of the guide, against its mock model."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from conftest import BINARY, PATIENCE, ROOT
from knhk_mesh import sync
from test_python_processes import start as start
from test_python_trees import three as three
from test_python_workers import until

EXAMPLE = ROOT / "clients/python/examples/orchestrator.py"
GUIDE = (ROOT / "docs/MODELS.md").read_text()
QUEUES = "turns,model,tools"
CONVERSATIONS, TURNS = 100 if os.environ.get("KNHK_TEST_LARGE") else 8, 5
# The example, with a model that logs its calls. The test lets the job go on in quarters, so that
# each fault meets running calls.
MODULE = """
import os, time
import orchestrator
from knhk_mesh import current_task

def ask_model(messages):
    task = current_task()
    with open("{log}", "a") as log:
        print(task.id, task.fence, file=log)
    with open("{log}") as log:
        quarter = min(3, len(log.readlines()) * 4 // {calls})
    while not os.path.exists("{log}." + str(quarter)):
        task.check()
        time.sleep(0.05)

    answer = orchestrator.ask_model(messages)
    questions = sum(message["role"] == "user" for message in messages)
    return answer | dict(content=str(questions))

run = orchestrator.AGENTS | dict(model=ask_model)
"""


def code_in_guide(first_line):
    (code,) = re.findall(rf"```python\n({re.escape(first_line)}.*?)```", GUIDE, re.S)
    return code


def test_a_turn_runs_its_tools_asks_before_a_refund_and_pays_once(ada, start):
    assert code_in_guide("def take_turn") in EXAMPLE.read_text()
    shutil.copy(EXAMPLE, ada.home)
    worker = start(ada, "--capture", queue=QUEUES, target="orchestrator:AGENTS")

    (ada.home / "text").write_text("weather Oslo and refund 7\n")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    turn = ada.spawn("task", "run", "turns", "--key", "ada", "--from", "text", **pipes)
    command = next(line for line in turn.stderr if "task reply" in line)
    with sync.connect(data_dir=ada.data_dir) as mesh:
        (root,) = mesh.tasks("turns")
    at_root = ada.spawn("task", "reply", "turns", root.id, "yes", **pipes)
    assert command.split("help: ")[1] in at_root.communicate(timeout=PATIENCE)[1]

    ada.run("task", "reply", "tools", re.search(r"sub\.\w+", command)[0], "yes")
    assert turn.communicate(timeout=PATIENCE)[0] == "it is sunny in Oslo; order 7 is refunded\n"

    worker.terminate()
    paid = re.findall("paid: (.*)", worker.communicate(timeout=PATIENCE)[0])
    assert paid == ["model", "refund 7", "model"]


def test_the_history_keeps_the_last_turns_that_fit(ada, start):
    shutil.copy(EXAMPLE, ada.home)
    start(ada, queue=QUEUES, target="orchestrator:AGENTS")

    with sync.connect(data_dir=ada.data_dir) as mesh:
        texts = [f"weather {'x' * size}" for size in [12_000, 12_001, 12_002, 100_000]]
        turns = [mesh.submit("turns", text, key="ada") for text in texts]
        assert all(turn.result(PATIENCE).startswith("it is sunny") for turn in turns)
        history = mesh.update("chat/ada", lambda it: it, json=True)
        assert [it["id"] for it in history] == [turns[1].id, turns[2].id]


def test_the_test_in_the_guide_passes(machine):
    shutil.copy(EXAMPLE, machine.home)
    (machine.home / "test_agent.py").write_text(code_in_guide("# test_agent.py"))
    (machine.home / "bin").mkdir()
    (machine.home / "bin/knhk-mesh").symlink_to(Path(BINARY))

    env = machine.env | {"PYTHONPATH": str(ROOT / "clients/python/src")}
    env["PATH"] = f"{machine.home}/bin:{env['PATH']}"
    command = [sys.executable, "-B", "-m", "pytest", "--basetemp", machine.home / "tmp"]
    done = subprocess.run(
        command, env=env, cwd=machine.home, capture_output=True, text=True, timeout=PATIENCE
    )
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout


def test_conversations_keep_their_order_through_a_kill_a_deploy_and_an_election(
    three, start, tmp_path
):
    log = tmp_path / "calls"
    log.touch()
    module = MODULE.format(log=log, calls=2 * CONVERSATIONS * TURNS)
    leader = three.pop(three["ada"].json("leaders")[0]["leader"])
    first, second = three.values()

    def calls():
        return [line.split() for line in log.read_text().splitlines()]

    def serve(machine):
        shutil.copy(EXAMPLE, machine.home)
        options = ["--concurrency", "4", "--ttl", "5s"]
        worker = start(machine, *options, module=module, queue=QUEUES)
        # Nobody else reads its output, and a full pipe would stop it.
        subprocess.Popen(["cat"], stdin=worker.stdout, stdout=subprocess.DEVNULL)
        return worker

    def run_quarter(number):
        log.with_suffix(f".{number}").touch()
        until(lambda: len(calls()) * 4 >= (number + 1) * 2 * CONVERSATIONS * TURNS)

    with sync.connect(data_dir=first.data_dir) as mesh:
        turns = {
            (key, turn): mesh.submit("turns", f"weather {turn}", key=str(key), attempts=10)
            for key in range(CONVERSATIONS)
            for turn in range(TURNS)
        }
        killed, deployed = serve(first), serve(second)
        run_quarter(0)
        killed.kill()
        serve(first)
        run_quarter(1)
        deployed.terminate()
        serve(second)
        run_quarter(2)
        os.kill(leader._processes[0].pid, signal.SIGKILL)
        log.with_suffix(".3").touch()

        # Each turn has seen all earlier ones.
        for (_, turn), future in turns.items():
            assert future.result(5 * PATIENCE) == str(turn + 1)
        for key in range(CONVERSATIONS):
            history = mesh.update(f"chat/{key}", lambda it: it, json=True)
            assert [it["id"] for it in history] == [turns[key, it].id for it in range(TURNS)]
        committed = {task.id: task.fence for task in mesh.tasks("model")}

    assert len(committed) == 2 * CONVERSATIONS * TURNS
    assert all(int(fence) <= committed[id] for id, fence in calls())
