"""The parent of `python -m knhk_mesh work`: starts processes, and replaces them (ADR 0139).

It imports no code of the user, and passes no tasks or values.
"""

import asyncio
import json
import math
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import asdict

from ._client import escape, insist, logger
from ._errors import MeshError
from ._mesh import connect
from ._supervised import ARGUMENTS, DUMP_SIGNAL, Link, Settings

# How long a process gets to print its stacks, and to exit.
DUMP_TIMEOUT, EXIT_TIMEOUT = 1.0, 10.0
# The longest pause before a process is replaced that has crashed before its first call.
MAX_BACKOFF = 30.0
# The command ends if so many replacements in a row cannot start. A GPU may be free a bit later.
MAX_FAILED_STARTS = 3
# A retiring process gets so many seconds to end before its replacement starts beside it. So short
# calls need no memory for two models, and a long call leaves no slots unused.
RETIRING_ALONE = 1.0
# So many retiring processes finish their calls beside a replacement. Async functions mostly wait
# for an API, and hold no model.
MAX_RETIRING, MAX_RETIRING_IF_ASYNC = 1, 4
# `timeout` sends its signal twice, so a second one counts only after this time.
SAME_SIGNAL = 1.0
# The characters of a crash report that become part of the errors of tasks.
MAX_CAUSE = 600
BLOCKED = "a call would block it beyond the time limit or the cancellation of a task"
CHILD = f"from {__package__}._supervised import main; main()"
# How `faulthandler` begins the paragraphs of a crash report that are no stacks of Python.
OTHER_PARAGRAPHS = ("Extension modules:", "Current thread's C stack trace")


def _shorten(cause: str) -> str:
    """The whole lines of a crash report that fit into an error."""
    own_frame = re.escape(f'  File "{os.path.dirname(__file__)}{os.sep}') + r"_(calls|lists)\.py"
    stacks = []
    for paragraph in cause.split("\n\n"):
        # Python 3.14 adds the stack of its C functions, which would displace the program's.
        if not paragraph.startswith(OTHER_PARAGRAPHS):
            # The most recent call is first, so the worker's frames follow those of the function.
            stacks.append(re.split(own_frame, paragraph)[0].rstrip())

    text = "\n\n".join(stacks)
    return text if len(text) <= MAX_CAUSE else text[:MAX_CAUSE].rsplit("\n", 1)[0]


def _environment(settings: Settings) -> dict[str, str]:
    """Lets a function's own `connect()` find the node of its worker."""
    folder = settings.connect["data_dir"]
    return os.environ | ({"KNHK_MESH_DATA_DIR": os.path.abspath(folder)} if folder else {})


class Child:
    """A process with a process group of its own, which also has its subprocesses."""

    def __init__(self, settings: Settings, number: int, before: "Child | None") -> None:
        # The leader avoids and pauses a failing worker by its id, so a replacement keeps that.
        self.worker: int = before.worker if before else secrets.randbelow(2**53 - 1) + 1
        self.replacements: int = before.replacements if before else 0
        self.state = "starting"
        self.was_ready = False
        self.has_called = False
        self.exited = asyncio.Event()
        self.is_overdue = asyncio.Event()
        """It is set when the process has been retiring for `RETIRING_ALONE`."""
        self.max_retiring = MAX_RETIRING
        self.status = 0
        self._settings = settings
        self._kill_reason: str | None = None
        self._loop = asyncio.get_running_loop()
        self._blocked: asyncio.TimerHandle | None = None
        self._unread = b""

        self._errors = tempfile.TemporaryFile()
        self._reports, reports = os.pipe()
        alive, self._alive = os.pipe()
        errors = self._errors.fileno()
        link = Link(self.worker, before is not None, self.replacements, reports, errors, alive)
        arguments = json.dumps({"settings": asdict(settings), "link": asdict(link)})
        # `multiprocessing` passes on options such as -O in the same way.
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
        self.process = subprocess.Popen(
            [sys.executable, *flags, "-c", CHILD, settings.target],
            env=_environment(settings) | {ARGUMENTS: arguments, "KNHK_PROCESS": str(number)},
            stdin=subprocess.DEVNULL,
            pass_fds=(reports, link.errors, alive),
            start_new_session=True,
        )

        os.close(reports)
        os.close(alive)
        os.set_blocking(self._reports, False)
        self._loop.add_reader(self._reports, self._read_reports)

    def _read_reports(self) -> None:
        try:
            data = os.read(self._reports, 1 << 20)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(self._reports)

        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            word, _, value = line.decode().partition(" ")
            self._note_report(word, value)

    def _note_report(self, word: str, value: str) -> None:
        if word == "deadline":
            self._note_deadline(float(value))
        elif word == "replaced":
            self.replacements = int(value)
        elif word == "retiring":
            # With one call at a time, the process leaves no capacity unused.
            if self._settings.work["concurrency"] > 1:
                self._loop.call_later(RETIRING_ALONE, self.is_overdue.set)
            if value == "async":
                self.max_retiring = MAX_RETIRING_IF_ASYNC
        elif word == "ready":
            self.state, self.was_ready = word, True
        else:
            self.state = word
            self.kill_after(0 if word == "hung" else EXIT_TIMEOUT, "it did not exit")

    def _note_deadline(self, deadline: float) -> None:
        self.has_called = True
        if self._blocked:
            self._blocked.cancel()
        if deadline < math.inf:
            self._blocked = self._loop.call_at(deadline, self._end_blocked)

    def _end_blocked(self) -> None:
        self._kill_reason = BLOCKED
        self.send(DUMP_SIGNAL)
        self.kill_after(DUMP_TIMEOUT, self._kill_reason)

    def send(self, number: int) -> None:
        if not self.exited.is_set():
            os.kill(self.process.pid, number)

    def kill_after(self, delay: float, reason: str) -> None:
        self._loop.call_later(delay, self._kill, reason)

    def _kill(self, reason: str) -> None:
        self._kill_reason = self._kill_reason or reason
        self.send(signal.SIGKILL)

    def note_exit(self, status: int) -> None:
        self.status = self.process.returncode = status
        self.exited.set()
        # Its subprocesses must not go on with tasks that other workers get.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def close(self) -> str:
        """Reads the last reports, and returns what the process has written about its end."""
        self._read_reports()
        self._loop.remove_reader(self._reports)
        if self._blocked:
            self._blocked.cancel()
        os.close(self._reports)
        os.close(self._alive)

        with self._errors as errors:
            errors.seek(0)
            return errors.read().decode(errors="replace")

    def cause(self) -> str:
        if self._kill_reason:
            return f"it was killed, because {self._kill_reason}"
        if self.status >= 0:
            return f"it exited with status {self.status}"
        if self.status == -signal.SIGKILL:
            return "it got SIGKILL, perhaps for lack of memory"
        try:
            return f"it got {signal.Signals(-self.status).name}"
        except ValueError:
            return f"it got the signal {-self.status}"


class Supervisor:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._children: dict[int, Child] = {}
        self._stopping = asyncio.Event()
        self._signalled_at = math.inf
        self._failure: str | None = None

    def run(self, processes: int) -> int:
        """Returns the exit code."""
        asyncio.run(self._run(processes))
        return 0 if self._failure is None else 1

    async def _run(self, processes: int) -> None:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        loop.add_signal_handler(signal.SIGTERM, self._on_signal)
        for number in (signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                loop.add_signal_handler(number, self._on_signal)

        await asyncio.gather(*map(self._keep_running, range(processes)))

    def _reap(self) -> None:
        """As process 1 of a container, it also gets the orphans."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                if child := self._children.pop(pid, None):
                    child.note_exit(os.waitstatus_to_exitcode(status))

    def _on_signal(self) -> None:
        now = time.monotonic()
        if now > self._signalled_at + SAME_SIGNAL:
            self._stop(signal.SIGHUP, 0)
        elif not self._stopping.is_set():
            drain = self._settings.work["drain"]
            logger.warning("running calls get %g s to finish; a second signal ends them", drain)
            self._stop(signal.SIGTERM, drain)
        self._signalled_at = min(self._signalled_at, now)

    def _stop(self, number: int, drain: float) -> None:
        self._stopping.set()
        for child in self._children.values():
            child.send(number)
            child.kill_after(drain + EXIT_TIMEOUT, "it did not stop in time")

    def _fail(self, text: str) -> None:
        # The other processes most likely fail in the same way.
        if self._failure is None:
            self._failure = text
            logger.error("%s", text.rstrip())
            self._stop(signal.SIGTERM, self._settings.work["drain"])

    async def _keep_running(self, number: int) -> None:
        child: Child | None = None
        retiring: list[asyncio.Task[None]] = []
        backoff, starts_left = 0.0, 1
        while not self._stopping.is_set():
            try:
                child = Child(self._settings, number, before=child)
            except OSError as error:
                self._fail(f"error: process {number} cannot start: {error}")
                break

            self._children[child.process.pid] = child
            ending = asyncio.create_task(self._await_exit(child, number, starts_left > 1))
            overdue = asyncio.create_task(child.is_overdue.wait())
            await asyncio.wait([ending, overdue], return_when=asyncio.FIRST_COMPLETED)
            overdue.cancel()

            # An overdue process finishes its calls beside its replacement, but only few do. So
            # a replacement that finds no memory beside it gets its next try when that is free.
            retiring = [it for it in retiring if not it.done()]
            if retiring and not child.was_ready:
                await asyncio.wait(retiring, return_when=asyncio.FIRST_COMPLETED)
            elif len(retiring) >= child.max_retiring:
                await asyncio.wait([*retiring, ending], return_when=asyncio.FIRST_COMPLETED)
            if child.exited.is_set():
                await ending
            else:
                retiring.append(ending)

            starts_left = MAX_FAILED_STARTS if child.was_ready else starts_left - 1
            if child.state == "empty":
                break

            backoff = 0 if child.has_called else min(max(2 * backoff, 1), MAX_BACKOFF)
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), backoff)

        await asyncio.gather(*retiring)

    async def _await_exit(self, child: Child, number: int, may_start_again: bool) -> None:
        await child.exited.wait()
        errors = child.close()
        cause = f"{child.cause()}\n{errors}".rstrip()
        was_stopped = self._stopping.is_set() and -child.status in (signal.SIGTERM, signal.SIGHUP)

        if not child.was_ready:
            if child.state != "failed":
                errors = f"error: process {number} has ended during its import: {cause}"
            if was_stopped:
                return
            if may_start_again:
                logger.warning("%s", errors.rstrip())
            else:
                self._fail(errors)
            return

        if child.state == "failed":
            self._fail(errors)
            return
        if child.state == "hung":
            logger.warning("process %d was killed, because a call did not stop", number)
        elif child.state == "ready" and not was_stopped:
            logger.warning("process %d has ended: %s", number, cause)

        # The report would also end the attempts of a process that runs under the same id. Without
        # it, the tasks of a crashed process wait for their leases.
        if all(other.worker != child.worker for other in self._children.values()):
            await self._report_end(child.worker, _shorten(cause))

    async def _report_end(self, worker: int, cause: str) -> None:
        """Frees the tasks of a process."""
        options = dict(self._settings.connect)
        options["reconnect"] = 0
        try:
            async with connect(**options) as mesh:
                for queue in self._settings.queues:
                    path = f"attempts/{escape(queue)}"
                    await insist(mesh._client, "DELETE", path, worker=worker, cause=cause)
        except MeshError as error:
            logger.warning("the tasks of an ended process wait for their leases: %s", error.message)
