"""One process of `python -m knhk_mesh work`. It is an ordinary worker that reports to its parent.

Each report is a line on a pipe:

    ready         it has imported the function, and is connected
    deadline T    it has to be killed at this time of `time.monotonic`, unless it reports another
    replaced N    its successor follows so many replacements for failures since the last success
    retiring K    it has a free slot, and takes no more tasks; its functions are `async` or `plain`
    empty         it ends, because no task is left
    retired       it ends, and may be replaced
    hung          the same, but a thread hangs, so it has to be killed
    failed        it cannot work, and the file for errors says why
"""

import asyncio
import faulthandler
import fcntl
import importlib
import json
import math
import operator
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import FunctionType, MethodType
from typing import Any

from . import _capture, _process, sync
from ._calls import Outcome
from ._client import RETRY, STOPPING, logger
from ._errors import MeshError
from ._health import Health
from ._runner import Supervision
from ._values import signature_of
from ._watchdog import Watchdog
from ._worker import Worker

# The variable with the arguments. Unlike a command line, other users cannot read it.
ARGUMENTS = "KNHK_SUPERVISED"
# It prints the stacks of a process and ends it, also while a call holds the GIL.
DUMP_SIGNAL = signal.SIGUSR2


@dataclass
class Settings:
    queues: list[str]
    target: str
    max_tasks: int | None
    capture: bool
    work: dict[str, Any]
    connect: dict[str, Any]


@dataclass
class Link:
    """What a process gets from its parent. The last three are file descriptors."""

    worker: int
    is_replacement: bool
    replacements: int
    """Those for failures since the last success."""
    reports: int
    errors: int
    parent_alive: int

    def report(self, line: str) -> None:
        os.write(self.reports, f"{line}\n".encode())


class _Reporter:
    def __init__(self, link: Link, worker: Worker, drain: float) -> None:
        self._link = link
        self._worker = worker
        self._drain = drain
        self._is_retiring = False

    async def run(self) -> None:
        """Reports the end from the event loop, because the main thread may hang."""
        worker = self._worker
        worker.runner.supervision = Supervision(
            Watchdog(self._note_deadline, has_several_slots=worker.slot_count > 1),
            Health(self._link.replacements, self._note_replacements, self._retire),
            self._note_hang,
            self._note_retiring,
        )
        try:
            await worker.run(lent_threads=1)
        except Exception as error:
            _report_failure(self._link, error)
            return

        if worker.runner.needs_new_process:
            self._link.report("hung")
        else:
            self._link.report("empty" if worker.found_empty else "retired")

    def _note_deadline(self, deadline: float) -> None:
        self._link.report(f"deadline {deadline}")

    def _note_replacements(self, count: int) -> None:
        self._link.report(f"replaced {count}")

    def _retire(self, cause: str) -> None:
        logger.warning("%s: this process finishes its other calls, and is replaced", cause)
        self._worker.drain()

    def _note_hang(self, ended: asyncio.Future[Outcome]) -> None:
        self._retire("a call hangs after its interrupt")

        # Only the end of the process stops that call, which may go on spending money.
        timer = asyncio.get_running_loop().call_later(self._drain, self._give_back_all)
        ended.add_done_callback(lambda _: timer.cancel())

    def _give_back_all(self) -> None:
        logger.warning("a call still hangs after --drain, so the running tasks are given back")
        self._worker.give_back_all()

    def _note_retiring(self) -> None:
        if not self._is_retiring:
            self._is_retiring = True
            runner = self._worker.runner
            is_async = all(map(runner.is_on_loop, runner.functions))
            self._link.report("retiring async" if is_async else "retiring plain")


def _report_failure(link: Link, error: BaseException) -> None:
    if isinstance(error, MeshError):
        text = f"error: {error}\n"
    else:
        text = "".join(traceback.format_exception(error))
    os.write(link.errors, text.encode(errors="replace"))
    link.report("failed")


def _end_with_parent(pipe: int) -> None:
    """Kills this process group when the parent's end of the pipe closes, as after `kill -9`."""
    if sys.platform == "linux":
        # The kernel does it, so it also works while a call holds the GIL.
        fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)

    # This is for other systems, and for a parent that has ended already.
    threading.Thread(target=_kill_at_end_of, args=[pipe], daemon=True).start()


def _kill_at_end_of(pipe: int) -> None:
    os.read(pipe, 1)
    os.killpg(os.getpid(), signal.SIGKILL)


def _connect(settings: Settings, link: Link) -> sync.Mesh:
    """A replacement waits for the node, as the process before it would have."""
    patience = settings.connect["reconnect"] if link.is_replacement else 0
    end = time.monotonic() + (math.inf if patience is None else patience)
    pause = RETRY
    while True:
        try:
            return sync.connect(**settings.connect).__enter__()
        except MeshError as error:
            if error.code not in {*STOPPING, "timeout"} or time.monotonic() >= end:
                raise
            if pause == RETRY:
                logger.warning("the worker waits for its node: %s", error.message)
        time.sleep(pause)
        pause = min(2 * pause, 2.0)


def main() -> None:
    arguments = json.loads(os.environ.pop(ARGUMENTS))
    settings, link = Settings(**arguments["settings"]), Link(**arguments["link"])
    for descriptor in (link.reports, link.errors, link.parent_alive):
        os.set_inheritable(descriptor, False)
    _end_with_parent(link.parent_alive)

    # The parent stops it with SIGHUP, also under `nohup`.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    faulthandler.enable(link.errors, all_threads=False)
    faulthandler.register(DUMP_SIGNAL, link.errors, chain=True)
    # A child that the user's module forks must not inherit these.
    _process.register_hooks()
    _process.current.loop_worker = link.worker
    _process.current.supervisor = os.getppid()

    # Buffered lines would be lost in a crash.
    with suppress(AttributeError):
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    if settings.capture:
        _capture.install()

    try:
        functions = _functions(settings.queues, settings.target)
        mesh = _connect(settings, link)
        worker = mesh._mesh._worker(functions, **settings.work)
    except BaseException as error:
        _report_failure(link, error)
        return

    worker.takes_left = settings.max_tasks or math.inf
    reporter = _Reporter(link, worker, settings.work["drain"])
    with mesh, worker.handling_sigterm():
        link.report("ready")
        ended = mesh._loop.start(reporter.run)
        # The thread that has imported the function calls it too, so one that is bound to it works.
        worker.threads.serve()
        ended.result()


def _functions(queues: list[str], target: str) -> dict[str, Any]:
    """The function of each queue, in the order of preference."""
    found = _import(target)
    if callable(found) or not isinstance(found, Mapping):
        _check_function(target, found)
        return dict.fromkeys(queues, found)

    for queue in queues:
        if queue not in found:
            help = f"it has the keys {list(found)}"
            raise MeshError("usage", f"{target} has no function for the queue {queue}", help)
        _check_function(f"{target}[{queue!r}]", found[queue])
    return {queue: found[queue] for queue in queues}


def _import(target: str) -> Any:  # noqa: ANN401
    module, _, name = target.partition(":")
    try:
        imported = importlib.import_module(module)
    except ModuleNotFoundError as error:
        # A missing dependency of the module keeps its traceback.
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        help = f"the command looks in {os.getcwd()} and in `sys.path`"
        raise MeshError("usage", str(error), help) from None

    try:
        return operator.attrgetter(name)(imported)
    except AttributeError as error:
        raise MeshError("usage", str(error), f"it has imported {imported!r}") from None


def _check_function(target: str, function: object) -> None:
    """A function that cannot be called would use up the attempts of every task in the queue."""
    help = "name a function with one parameter, or a callable instance"
    if not callable(function):
        raise MeshError(
            "usage", f"{target} is a {type(function).__name__}: there is no function to call", help
        )

    # Proxies and decorators may supply arguments that the declared signature requires.
    kind: type = type(function)
    if kind not in (FunctionType, MethodType, type) or hasattr(function, "__signature__"):
        return
    try:
        signature_of(function, follow_wrapped=False).bind(None)
    except TypeError as error:
        message = f"{target} cannot be called with one argument: {error}"
        raise MeshError("usage", message, help) from None
    except ValueError:
        # Built-in classes have no signature.
        return
