"""Fixtures for the checks that use the mesh from outside. `make clients-test` runs them."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BINARY = str(Path(os.environ.get("KNHK_MESH_BIN") or ROOT / "target/debug/knhk-mesh").resolve())
# The seconds that a check waits for an event. This is generous, because machines may be busy.
PATIENCE = 120
# How much of each node's log a failed test prints.
LOG_LINES = 30
MACHINES = pytest.StashKey[list["Machine"]]()

# A shell starts background jobs with this signal ignored, and a check sends it.
signal.signal(signal.SIGINT, signal.default_int_handler)


class Machine:
    """An empty home folder, in which commands find only the node that was started there."""

    def __init__(self):
        # The folders of pytest have paths that are too long for a Unix socket.
        self.home = Path(tempfile.mkdtemp(prefix="knhk-", dir="/tmp"))
        self.data_dir = self.home / ".local/share/knhk-mesh"
        self.binary = BINARY
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "XDG_RUNTIME_DIR": str(self.home),
        }
        self._processes = []
        watchdog = ["sh", ROOT / "clients/checks/watchdog.sh", self.home]
        self._watchdog = subprocess.Popen(watchdog, stdin=subprocess.PIPE, start_new_session=True)

    def run(self, *args, check=True):
        """Runs `knhk-mesh` to its end."""
        done = subprocess.run(
            [BINARY, *args], env=self.env, cwd=self.home, capture_output=True, text=True, timeout=60
        )
        assert not check or done.returncode == 0, done.stderr
        return done

    def json(self, *args):
        """Runs `knhk-mesh -o json`, and returns what it printed."""
        return json.loads(self.run("-o", "json", *args).stdout)

    def spawn(self, *args, **options):
        """Starts `knhk-mesh`, which runs until the end of the test at the latest."""
        process = subprocess.Popen([BINARY, *args], env=self.env, cwd=self.home, **options)
        self._processes.append(process)
        return process

    def start(self, *args: str) -> None:
        """Runs `up` or `join` as `--detach` does, but as a child, whose exit status is known."""
        self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(self.data_dir / "log", "ab") as log:
            process = subprocess.Popen(
                [BINARY, *args, "-o", "json"],
                env=self.env | {"KNHK_MESH_LOG": "text"},
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                # The kernel may send SIGHUP to the whole process group of a paused node.
                start_new_session=True,
            )
        self._processes.append(process)
        # A process exists for others until its parent has waited for it.
        threading.Thread(target=process.wait, daemon=True).start()
        with process.stdout:
            assert process.stdout.readline(), f"the node ended with status {process.wait()}"

    def describe(self) -> str:
        """The exit status of each process, and the end of each log."""
        lines = []
        for process in self._processes:
            status = process.poll()
            state = "running" if status is None else f"exit status {status}"
            lines.append(f"`{process.args[1]}`, process {process.pid}: {state}")

        children = {process.pid for process in self._processes}
        for link in self.home.glob("knhk-mesh/node-*.sock"):
            pid = int(link.stem.removeprefix("node-"))
            if pid not in children:
                state = "running" if Path(f"/proc/{pid}/exe").exists() else "ended, status unknown"
                lines.append(f"detached node, process {pid}: {state}")

        for log in [self.data_dir / "log", *self.home.glob("*/log")]:
            if log.is_file():
                lines.append(f"the end of {log}:")
                lines += log.read_text(errors="replace").splitlines()[-LOG_LINES:]
        return "\n".join(lines)

    def dev(self, *args):
        """Starts `knhk-mesh dev`, and returns when it answers."""
        process = self.spawn("dev", *args)
        deadline = time.monotonic() + 300
        while self.run("status", check=False).stdout == "":
            assert process.poll() is None and time.monotonic() < deadline, "dev did not start"
            time.sleep(0.05)
        return process

    def close(self):
        for process in self._processes:
            process.kill()
            process.wait()
        try:
            self.run("down", check=False)
        finally:
            self._watchdog.communicate(b"\n")
        shutil.rmtree(self.home)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    # After the teardown, all nodes are killed and their logs are gone.
    if report.failed and report.when != "teardown":
        for machine in item.stash.get(MACHINES, []):
            report.sections.append((f"the machine {machine.home}", machine.describe()))
    return report


@pytest.fixture
def machines(request):
    """A function that returns a new machine without a node."""

    def make():
        machine = Machine()
        request.node.stash.setdefault(MACHINES, []).append(machine)
        request.addfinalizer(machine.close)
        return machine

    return make


@pytest.fixture
def machine(machines):
    """A machine without a node."""
    return machines()


@pytest.fixture
def ada(machines):
    """A machine whose node has founded a mesh."""
    ada = machines()
    ada.start("up", "--name", "ada", "--bind", "127.0.0.1:0")
    return ada


@pytest.fixture
def bob(machines, ada):
    """A machine whose node has joined the mesh of ada."""
    bob = machines()
    invitation = ada.json("invite")["invitation"]
    bob.start("join", invitation, "--name", "bob", "--bind", "127.0.0.1:0")
    return bob


@pytest.fixture(scope="module")
def browser():
    """Headless Chromium: that of the system, or else that of Playwright."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        yield browser
        browser.close()


@pytest.fixture
def page(browser):
    """An empty tab. An error in its console fails the test, unless its node has stopped, or a busy
    machine has kept the voter from answering in time."""
    from playwright.sync_api import Error as PlaywrightError

    context = browser.new_context(viewport={"width": 1400, "height": 900})
    context.set_default_timeout(PATIENCE * 1000)
    page, errors = context.new_page(), []

    def check_conflict(response):
        # The body is gone if the page has moved on.
        with contextlib.suppress(PlaywrightError):
            if response.status != 409:
                return

            error = response.json()["error"]
            # In `dev`, the page asks a killed node until the picture shows that it is gone.
            has_stopped = re.fullmatch(r"node \d+ was killed|the node stopped", error["message"])
            if error["code"] != "no_majority" and not has_stopped:
                errors.append(f"{response.url}: {response.text()}")

    page.on("console", lambda it: it.type == "error" and errors.append(f"{it.text} {it.location}"))
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("response", check_conflict)
    yield page
    context.close()
    assert [error for error in errors if not re.search("net::ERR_|status of 409", error)] == []


@pytest.fixture
def axe():
    """The source of axe-core, for `page.evaluate`."""
    return (ROOT / "target/clients/node_modules/axe-core/axe.min.js").read_text()
