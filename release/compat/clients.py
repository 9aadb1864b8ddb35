"""Runs the tests of a released client with today's node, which KNHK_MESH_BIN names.

`compat-python` and `compat-typescript` use the released client. `compat-new-python` and
`compat-new-typescript` use today's: the tests are programs that must still work, and some of them
run the examples and the programs of the READMEs and guides.

The tests find their client and their pages by relative paths. So each check gets a folder with the
layout of the repository.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from .breaks import CLIENT_CHECKS, ROOT, Breaks, Patch, unlisted, unneeded, without
from .programs import copy, empty_tree, has_same_programs

CHECKS = "clients/checks"
PYTHON = "clients/python"
TYPESCRIPT = "clients/typescript"
# What is from the release in every check.
PROGRAMS = [
    "README.md",
    "docs",
    CHECKS,
    f"{PYTHON}/README.md",
    f"{PYTHON}/examples",
    f"{TYPESCRIPT}/README.md",
    f"{TYPESCRIPT}/test",
]

# The tests of the released clients, without those that mostly concern the client's own process.
RELEASED_PYTHON = """answers batches busy chat discovery files forgotten functions futures jobs keys
    lists node paths replay restart subtasks swarm talk tasks tokens traces trees"""
RELEASED_TYPESCRIPT = """busy files functions futures keys leases lists node paths queues replay
    restart subtasks swarm talk traces values"""
# The patterns of the test files of each check.
FILES = {
    "compat-python": [
        "test_python.py",
        *(f"test_python_{name}.py" for name in RELEASED_PYTHON.split()),
    ],
    "compat-typescript": [f"{name}.test.js" for name in RELEASED_TYPESCRIPT.split()],
    "compat-new-python": ["test_python*.py", "test_wheel.py", "test_mcp*.py"],
    "compat-new-typescript": ["*.test.js", "test_typescript.py"],
}

# The released tests, as FILE or FILE::TEST, that do not run with today's client because they use
# its internals. No program can do that, so these are no breaks. A comment says what each one uses.
USES_INTERNALS = [
    # Unit tests of modules that the package does not export.
    "slots.test.js",
    "timers.test.js",
    # Unit tests of `is_lost` and `isLost`.
    "test_python_placeholders.py",
    "placeholders.test.js",
    # It replaces `_transfers.Transfer`.
    "test_python_lists.py::test_long_payloads_share_a_few_connections",
    # It replaces `Client.send`.
    "lists.test.js::a node without the route is asked for one list only",
]

# After so many seconds, a test that an intended break exempts counts as failed.
FAILURE_TIMEOUT = 20
# Runs a command in a folder, and returns whether it has succeeded.
Runner = Callable[[list[str], Path], bool]

# The name of a module that Python imports, or of a file in the same folder that JavaScript does.
IMPORT = re.compile(r'^(?:from|import) (\w+)|"\./([\w.-]+)"', re.MULTILINE)
# The end of the path of a page or an example.
PROGRAM = re.compile(r'"([\w/]+\.md|[\w/]*examples/\w+\.py)"')


def has_todays_client(check: str) -> bool:
    return check.startswith("compat-new-")


def lay_out(check: str, source: Path, patches: list[Patch]) -> Path:
    tree = empty_tree(check)
    # The wheel takes its version from Cargo.toml.
    copy(ROOT if has_todays_client(check) else source, ["Cargo.toml", PYTHON, TYPESCRIPT], tree)
    copy(source, PROGRAMS, tree)
    for patch in patches:
        patch.apply(tree)

    if check.endswith("typescript"):
        # The copy gets its own build, because `make typescript-test` may be replacing today's.
        package = tree / TYPESCRIPT
        (package / "node_modules").symlink_to(ROOT / TYPESCRIPT / "node_modules")
        tsc = package / "node_modules/.bin/tsc"
        subprocess.check_call([tsc, "--noCheck", "--declaration", "false", "-p", package])
    return tree


def folder_of(file: str, tree: Path) -> Path:
    return tree / (CHECKS if file.endswith(".py") else f"{TYPESCRIPT}/test")


def test_files(check: str, tree: Path) -> list[str]:
    names = []
    for pattern in FILES[check]:
        files = sorted(folder_of(pattern, tree).glob(pattern))
        if not files:
            sys.exit(f"{check}: FAILED: the release has no file {pattern}")
        names += [file.name for file in files]
    return names


def files_of(name: str, tree: Path) -> set[Path]:
    """A test file, all that it loads, also indirectly, and its programs; relative to `tree`."""
    test = folder_of(name, tree) / name
    waiting = [test, test.with_name("conftest.py"), test.with_name("pytest.ini")]
    found: set[Path] = set()
    while waiting:
        file = waiting.pop()
        if file in found or not file.is_file():
            continue
        found.add(file)
        for module, script in IMPORT.findall(file.read_text()):
            waiting.append(file.with_name(script or f"{module}.py"))

    for path in PROGRAM.findall(test.read_text()):
        places = [tree / path, tree / PYTHON / path, tree / TYPESCRIPT / path]
        found.update(place for place in places if place.is_file())
    return {file.relative_to(tree) for file in found}


def is_unchanged(name: str, tree: Path, today: Path) -> bool:
    """Whether the checkout `today` has this test, with the fixtures and programs that matter."""
    for file in files_of(name, tree):
        released, current = tree / file, today / file
        if has_same_programs(released, current):
            continue
        if file.name != "conftest.py" or not current.is_file():
            return False

        # Fixtures that only start nodes cannot hide a change of the client. `make compat-python`
        # runs the released ones with today's node.
        if "knhk_mesh" in released.read_text() + current.read_text():
            return False
    return True


def pytest_command(tests: list[str], left_out: list[str]) -> list[str]:
    # The tests with `last_release` in their names need the release before that one.
    pytest = [str(ROOT / "target/clients/bin/pytest"), "--timeout=600", "-k", "not last_release"]
    return [*pytest, *(f"--deselect={test}" for test in left_out), *tests]


def node_command(tests: list[str], left_out: list[str]) -> list[str]:
    command = ["node", "--test", "--test-concurrency=4", "--test-reporter=spec"]
    for option, names in [("--test-name-pattern", tests), ("--test-skip-pattern", left_out)]:
        titles = [name.partition("::")[2] for name in names]
        command += [f"{option}=^{re.escape(title)}$" for title in titles if title]
    return command + [test.partition("::")[0] for test in tests]


def passes(tests: list[str], left_out: list[str], tree: Path, run: Runner) -> bool:
    """Runs `tests` without `left_out`. Both are lists of FILE or FILE::TEST."""
    has_passed = True
    for suffix, command_for in [(".py", pytest_command), (".js", node_command)]:
        wanted = [test for test in tests if test.partition("::")[0].endswith(suffix)]
        wanted = [test for test in wanted if test not in left_out]
        if wanted:
            has_passed &= run(command_for(wanted, left_out), folder_of(suffix, tree))
    return has_passed


def to_its_end(command: list[str], folder: Path) -> bool:
    return subprocess.call(command, cwd=folder) == 0


def briefly(command: list[str], folder: Path) -> bool:
    """Runs tests that are expected to fail, which they may do by waiting minutes for an event."""
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, cwd=folder, stdout=quiet, stderr=quiet, process_group=0) as test:
        try:
            return test.wait(FAILURE_TIMEOUT) == 0
        except subprocess.TimeoutExpired:
            # The fixtures' watchdog ends its nodes.
            os.killpg(test.pid, signal.SIGKILL)
            return False


def require_test(check: str, test: str, tree: Path) -> None:
    """pytest also fails for a test that does not exist, which would look like a break."""
    file, _, title = test.partition("::")
    if file not in test_files(check, tree):
        sys.exit(unneeded(check, test))

    function = f"def {title.partition('[')[0]}("
    if title and file.endswith(".py") and function not in (tree / CHECKS / file).read_text():
        sys.exit(unneeded(check, test))


def run(check: str, source: Path, breaks: Breaks) -> None:
    patches, broken = breaks.patches(check), breaks.tests(check)
    tree = lay_out(check, source, patches)
    files, left_out = test_files(check, tree), broken
    if has_todays_client(check):
        same = [file for file in files if is_unchanged(file, tree, ROOT)]
        print(f"{check}: today's tests repeat {', '.join(same) or 'no file'}", flush=True)
        files, left_out = [file for file in files if file not in same], broken + USES_INTERNALS

    if not passes(files, left_out, tree, to_its_end):
        sys.exit(unlisted(check))

    for test in broken:
        require_test(check, test, tree)
        if passes([test], [], tree, briefly):
            sys.exit(unneeded(check, test))

    for patch in patches:
        tree = lay_out(check, source, without(patches, patch))
        readers = [it for it in test_files(check, tree) if Path(patch.file) in files_of(it, tree)]
        if passes(readers, left_out, tree, briefly):
            sys.exit(unneeded(check, patch))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.compat.clients", description=__doc__)
    parser.add_argument("source", type=Path, help="the source of the release")
    parser.add_argument("check", choices=sorted(CLIENT_CHECKS))
    options = parser.parse_args()
    run(options.check, options.source, Breaks.read())


if __name__ == "__main__":
    main()
