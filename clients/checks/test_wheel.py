"""The wheel in a fresh environment, on a machine without a node."""

import os
import re
import struct
import subprocess
import sys

import pytest
from conftest import BINARY, ROOT

PACKAGE = ROOT / "clients/python"
DIVIDE = PACKAGE / "examples/divide_work.py"

TYPES = """
from typing_extensions import assert_type
from knhk_mesh import Claim, models, sync

unknown_state: models.State = "hibernating"
sync.connect(skill=[])  # type: ignore[call-arg]
with sync.connect() as mesh, mesh.claim("a", ttl=1) as claim, mesh.inbox() as letters:
    assert_type(claim, Claim)
    assert_type(next(letters), models.Letter)
    assert_type(mesh.items(prefix="a"), list[models.Item])
    mesh.incr("a", by="1")  # type: ignore[arg-type]
"""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def example(folder, number):
    return re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.S)[number]


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    python, pip = folder / "env/bin/python", [sys.executable, "-m", "pip"]
    env = os.environ | {"KNHK_MESH_BIN": BINARY}
    run(*pip, "wheel", "--no-deps", "-w", folder, PACKAGE, env=env)
    run(sys.executable, "-m", "venv", "--without-pip", folder / "env")
    run(*pip, "--python", python, "install", "--no-compile", *folder.glob("*.whl"))
    return python


@pytest.mark.parametrize(
    "folder, number", [(ROOT, 0), (ROOT, 1), (PACKAGE, 0)], ids=["agents", "function", "package"]
)
def test_the_example_of_the_readme_runs_twice(python, machine, folder, number):
    code = example(folder, number)
    expected = re.findall(r"print\(.*  # (.*)", code)
    env = machine.env | {"PATH": ""}
    first, second = (run(python, "-W", "default", "-c", code, env=env) for _ in range(2))
    assert (first.stdout.splitlines(), first.stderr) == (expected, "")
    assert second.stdout.splitlines() == expected
    run(python.with_name("knhk-mesh"), "down", env=env)


def test_a_command_for_macos_gives_its_own_tag(tmp_path):
    uuid = struct.pack("<2I16x", 0x1B, 24)
    needs_12_3 = struct.pack("<4I8x", 0x32, 24, 1, 0x0C0300)
    header = struct.pack("<8I", 0xFEEDFACF, 0x0100000C, 0, 2, 2, 48, 0, 0)
    (tmp_path / "command").write_bytes(header + uuid + needs_12_3)
    env = os.environ | {"KNHK_MESH_BIN": str(tmp_path / "command")}
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", tmp_path, PACKAGE, env=env)
    assert next(tmp_path.glob("*.whl")).name.endswith("-py3-none-macosx_13_0_arm64.whl")


def test_three_agents_do_each_task_once(python, machine):
    printed = run(python, DIVIDE, env=machine.env).stdout
    agents, tasks = zip(*re.findall(r"(\S+) did task (\d)", printed))
    assert len(set(agents)) == 3 and sorted(tasks) == list("0123456789")
    assert printed.endswith(" 285\n")


def test_mypy_accepts_the_package_and_the_examples(python, tmp_path):
    (tmp_path / "agents.py").write_text(example(ROOT, 0))
    (tmp_path / "function.py").write_text(example(ROOT, 1))
    (tmp_path / "typed.py").write_text(TYPES)
    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", python]
    run(*mypy, "agents.py", "function.py", "typed.py", DIVIDE, cwd=tmp_path)
    run(*mypy, PACKAGE / "src/knhk_mesh", cwd=tmp_path)
