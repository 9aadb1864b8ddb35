"""Which node a program gets if it names none."""

import json
import os
from unittest import mock

from knhk_mesh.sync import connect


def test_another_node_than_the_stopped_usual_one_is_used_with_a_warning(machine, caplog):
    machine.start("up", "--bind", "127.0.0.1:0", "--data-dir", "other")
    assert machine.run("set", "plan", "a").stderr == ""

    machine.start("up", "--bind", "127.0.0.1:0")
    assert machine.run("set", "plan", "b").stderr == ""
    machine.run("down")

    assert machine.run("get", "plan", "--data-dir", "other").stderr == ""
    warning = json.loads(machine.run("-o", "json", "get", "plan").stderr)["warning"]
    assert f"{machine.data_dir} does not run" in warning
    assert f"--data-dir {machine.home}/other" in warning

    with mock.patch.dict(os.environ, machine.env, clear=True), connect() as mesh:
        assert mesh.get("plan") == "a"
    assert f"{machine.data_dir} does not run" in caplog.text
