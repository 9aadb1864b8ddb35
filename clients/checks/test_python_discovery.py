"""What a program has before its `connect`, and which node it gets if it names none."""

import os
import subprocess
import sys
from unittest import mock

from conftest import BINARY, PATIENCE, ROOT
from knhk_mesh.sync import connect
from test_python import fails


def test_no_other_node_stands_in_for_the_stopped_usual_one(machine):
    machine.start("up", "--bind", "127.0.0.1:0", "--data-dir", "other")
    with mock.patch.dict(os.environ, machine.env, clear=True):
        with connect() as mesh:
            mesh.set("plan", "of the only node")

        machine.start("up", "--bind", "127.0.0.1:0")
        machine.run("set", "plan", "own")
        machine.run("down")
        with fails("unreachable"), connect():
            pass

        with mock.patch("knhk_mesh._node._command", lambda: BINARY), connect(start=True) as mesh:
            assert mesh.get("plan") == "own"


def test_the_import_changes_nothing_in_the_process():
    code = """
import atexit, os, signal, threading

def state():
    handlers = [signal.getsignal(it) for it in signal.valid_signals()]
    return handlers, threading.active_count(), os.listdir("/dev/fd"), dict(os.environ)

hooks, before = [], state()
atexit.register = os.register_at_fork = lambda *hook, **more: hooks.extend([*hook, *more.values()])
import knhk_mesh
assert state() == before
assert "knhk_mesh" not in str([it.__module__ for it in hooks])
"""
    env = os.environ | {"PYTHONPATH": str(ROOT / "clients/python/src")}
    subprocess.run([sys.executable, "-B", "-c", code], env=env, check=True, timeout=PATIENCE)
