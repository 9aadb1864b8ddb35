"""Runs the tests of a released client with today's client: they are programs that must still work.

The tests find their client by a relative path. So each run gets a folder with the layout of the
repository, which has the released tests and today's source. KNHK_MESH_BIN names the node.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CHECKS = Path("clients/checks")
PYTHON = Path("clients/python")
TYPESCRIPT = Path("clients/typescript")

# The released tests that do not run. A test may be listed only if it relies on something that
# docs/UPGRADING.md does not promise, and a comment says what that is.
PYTHON_EXCEPTIONS = [
    # It needs the released binary. `make compat-upgrade` runs today's form of it.
    "test_the_client_works_with_a_node_of_the_last_release_and_after_its_upgrade",
    # It needs the source of the release before. `make compat-new-python` runs today's form of it.
    "test_all_that_the_last_release_delivered_equal_still_arrives",
]
TYPESCRIPT_EXCEPTIONS = [
    # These are unit tests of modules that the package does not export, so no program can use them.
    "slots.test.js",
    "timers.test.js",
]

# The name of a module that Python imports, or of a file in the same folder that JavaScript does.
IMPORT = re.compile(r'^(?:from|import) (\w+)|"\./([\w.-]+)"', re.MULTILINE)


def files_of(test: Path) -> set[Path]:
    """A test file and all that it loads from its folder, also indirectly."""
    waiting = [test, test.with_name("conftest.py"), test.with_name("pytest.ini")]
    found: set[Path] = set()
    while waiting:
        file = waiting.pop()
        if file in found or not file.is_file():
            continue
        found.add(file)
        for module, script in IMPORT.findall(file.read_text()):
            waiting.append(file.with_name(script or f"{module}.py"))
    return found


def is_unchanged(test: Path, today: Path) -> bool:
    """Whether the folder `today` has this test and the fixtures that matter, byte for byte."""
    for file in files_of(test):
        current = today / file.name
        if not current.is_file():
            return False

        # Fixtures that only start nodes cannot hide a change of the client. `make compat-python`
        # runs the released ones with today's node.
        released_text, current_text = file.read_bytes(), current.read_bytes()
        if file.name == "conftest.py" and b"knhk_mesh" not in released_text + current_text:
            continue
        if current_text != released_text:
            return False
    return True


def select(released: Path, pattern: str, today: Path) -> list[Path]:
    """The released test files, without those that today's own tests repeat exactly."""
    tests = sorted(released.glob(pattern))
    if not tests:
        sys.exit(f"{released} has no file {pattern}")

    changed = []
    for test in tests:
        if is_unchanged(test, today):
            print(f"{test.name} is unchanged, and runs with today's tests", flush=True)
        else:
            changed.append(test)
    return changed


def run_python(source: Path, tree: Path) -> int:
    shutil.copytree(source / CHECKS, tree / CHECKS, ignore=shutil.ignore_patterns("__pycache__"))

    # The released examples are such programs too.
    (tree / PYTHON).mkdir()
    for entry in (ROOT / PYTHON).iterdir():
        checkout = source if entry.name == "examples" else ROOT
        (tree / PYTHON / entry.name).symlink_to((checkout / PYTHON / entry.name).resolve())

    tests = select(tree / CHECKS, "test_python*.py", ROOT / CHECKS)
    if not tests:
        return 0

    wanted = " and ".join(f"not {name}" for name in PYTHON_EXCEPTIONS)
    pytest = ROOT / "target/clients/bin/pytest"
    return subprocess.call([pytest, "--timeout", "600", "-k", wanted, *tests])


def run_typescript(source: Path, tree: Path) -> int:
    package, today = tree / TYPESCRIPT, ROOT / TYPESCRIPT
    shutil.copytree(today, package, ignore=shutil.ignore_patterns("node_modules", "dist", "test"))
    (package / "node_modules").symlink_to(today / "node_modules")
    shutil.copytree(source / TYPESCRIPT / "test", package / "test")
    for name in TYPESCRIPT_EXCEPTIONS:
        (package / "test" / name).unlink()
    tests = select(package / "test", "*.test.js", today / "test")
    if not tests:
        return 0

    # The copy gets its own build, because `make typescript-test` may be replacing today's.
    tsc = package / "node_modules/.bin/tsc"
    subprocess.check_call([tsc, "--noCheck", "--declaration", "false", "-p", package])
    options = ["--test", "--test-concurrency=4", "--test-reporter=spec"]
    return subprocess.call(["node", *options, *tests])


def main() -> int:
    runners = {"python": run_python, "typescript": run_typescript}
    parser = argparse.ArgumentParser(prog="python3 -m release.clients", description=__doc__)
    parser.add_argument("source", type=Path, help="the source of the release")
    parser.add_argument("client", choices=runners)
    options = parser.parse_args()

    tree = ROOT / f"target/compat/new-{options.client}"
    if tree.exists():
        shutil.rmtree(tree)
    return runners[options.client](options.source, tree)


if __name__ == "__main__":
    sys.exit(main())
