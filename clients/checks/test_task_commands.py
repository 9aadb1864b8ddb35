"""The commands for steps, waits, keys and trees of output, beside a worker in Python."""

import json
import re
import subprocess
from typing import Any

from conftest import PATIENCE, Machine
from knhk_mesh import current_task, sync


def refund(order: str) -> list[Any]:
    return look_up_and_ask(current_task(), order)


def look_up_and_ask(task: Any, order: str) -> list[Any]:
    price = task.step("look up", lambda: f"price of {order}")
    return [price, task.wait_for("refund 7", question="Refund 5 euros?", timeout="1d")]


def work_off(machine: Machine, functions: dict[str, Any]) -> None:
    with sync.connect(data_dir=machine.data_dir) as mesh:
        mesh.work(functions, until_empty=True)


def add_waiting(machine: Machine, *ids: str) -> None:
    with sync.connect(data_dir=machine.data_dir) as mesh:
        for id in ids:
            machine.run("task", "add", "q", id, "--id", id)
            with mesh.take("q") as task:
                look_up_and_ask(task, id)


def test_an_open_wait_is_shown_with_the_command_that_answers_it(ada: Machine) -> None:
    add_waiting(ada, "t")
    command = "knhk-mesh task signal q t 'refund 7' TEXT"
    shown = ada.run("task", "show", "q", "t").stdout
    for part in "waiting for a signal", "step: look up", "Refund 5 euros?", "times out", command:
        assert part in shown
    steps = ada.json("task", "show", "q", "t")["steps"]
    assert [(it["kind"], it["state"]) for it in steps] == [("step", "done"), ("wait", "waiting")]

    assert "asks: Refund 5 euros?" in ada.run("task", "list", "q").stdout
    assert ada.json("task", "list", "q")[0]["subtask_questions"][0]["signal"] == "refund 7"
    assert command in ada.run("task", "reply", "q", "t", "yes", check=False).stderr
    waiting = ada.spawn("task", "wait", "q", stderr=subprocess.PIPE, text=True)
    assert any(command in line for line in waiting.stderr)

    misspelt = ada.run("task", "signal", "q", "t", "refund7", "yes")
    assert "it waits for refund 7" in misspelt.stdout
    ada.run("task", "signal", "q", "t", "refund 7", "yes")
    assert re.search(
        r"refund 7 +ada +Refund 5 euros\? +yes", ada.run("task", "show", "q", "t").stdout
    )
    assert ada.run("task", "signal", "q", "t", "refund 7", "no", check=False).returncode == 6
    work_off(ada, {"q": refund})
    waiting.communicate(timeout=PATIENCE)
    assert json.loads(ada.run("task", "result", "q", "t").stdout) == ["price of t", "yes"]


def test_the_value_of_a_signal_is_a_text_a_boolean_or_json(ada: Machine) -> None:
    values = {"a": ([], True), "b": (["false"], False), "c": (["007"], "007")}
    values["d"] = (["--json", '{"n": 1}'], {"n": 1})
    add_waiting(ada, *values)
    for wrong in "{", "null":
        refused = ada.run("task", "signal", "q", "a", "refund 7", "--json", wrong, check=False)
        assert refused.returncode == 2, refused.stderr

    for id, (words, _) in values.items():
        answer = ada.json("task", "signal", "q", id, "refund 7", *words)
        assert answer == {"signalled": id, "name": "refund 7"}
    work_off(ada, {"q": refund})
    for id, (_, value) in values.items():
        assert json.loads(ada.run("task", "result", "q", id).stdout)[1] == value


def test_the_logs_of_a_tree_have_all_starts_and_all_subtasks(ada: Machine) -> None:
    def turn(_: str) -> list[str]:
        task = current_task()
        print("thinking", file=task.stdout)
        return task.subtasks("tools", ["search"], returns=str)

    def tool(name: str) -> str:
        print(f"running {name}", file=current_task().stdout)
        return "found"

    ada.run("task", "add", "q", "hi", "--id", "t")
    work_off(ada, {"q": turn, "tools": tool})
    logs = ada.run("task", "logs", "q", "t", "--tree")
    assert logs.stdout == "thinking\nrunning search\nthinking\n"
    assert "(tools " in logs.stderr and "starts again after a wait" in logs.stderr

    lines = ada.run("-o", "json", "task", "logs", "q", "t", "--tree").stdout.splitlines()
    assert json.loads(lines[-1])["state"] == "done"
