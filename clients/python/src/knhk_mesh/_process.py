"""Releases what the process holds when it exits or is terminated, and resets that after a fork."""

import asyncio
import atexit
import os
import secrets
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from functools import cache
from typing import Protocol

from . import _connection
from ._client import logger
from ._keeper import Keeper

# The longest time for which a program that ends waits for its node, unless it has a map.
STOP_TIMEOUT = 3.0
SIGNALS = (signal.SIGTERM, signal.SIGHUP)
# This signal, which is ignored by default, tests whether the main thread runs Python handlers.
PROBE, PROBE_TIMEOUT = signal.SIGURG, 0.5


class Holder(Protocol):
    """A session, as the process sees it."""

    async def stop(self, cause: BaseException | None) -> None: ...

    def time_left(self) -> float: ...

    def disown(self) -> None: ...


class Process:
    """What all sessions of a process share. A forked child has a new one."""

    def __init__(self) -> None:
        # The attempts of a worker loop end with its process, so it has an id of its own.
        self.worker = self.loop_worker = 0
        self.is_signalled = False
        self.sessions: set[Holder] = set()
        self._keeper: Keeper | None = None
        self._starting = threading.RLock()
        self._wakeup: tuple[socket.socket, socket.socket] | None = None
        self.was_probed = False
        self.at_probe: Callable[[], None] | None = None
        # The id of the parent, in a process of `python -m knhk_mesh work`.
        self.supervisor: int | None = None
        # What lets each worker drain, and how many seconds it gets.
        self._drains: dict[Callable[[], None], float] = {}
        # It identifies the drain that is under way.
        self._drain: object | None = None
        self._is_drain_over = False
        self._has_drained = False
        # The program's own handler of SIGTERM, while workers that drain have replaced it.
        self._replaced: Callable[..., object] | int | None = None

    @property
    def keeper(self) -> Keeper:
        if self._keeper is None:
            with self._starting:
                if self._keeper is None:
                    self._start()
                    self._keeper = Keeper()
        return self._keeper

    def _start(self) -> None:
        """Waits for the first `connect`, because children may be forked after the import."""
        self.worker = secrets.randbelow(2**53 - 2) + 2
        self.loop_worker = self.loop_worker or self.worker - 1
        register_hooks()
        self._stop_with_multiprocessing()

    def _stop_with_multiprocessing(self) -> None:
        """A child of `multiprocessing` runs no `atexit` functions."""
        if (module := sys.modules.get("multiprocessing")) and module.parent_process():
            from multiprocessing.util import Finalize

            Finalize(None, self.stop, exitpriority=-100)

    async def _stop_sessions(self, cause: BaseException | None) -> None:
        await asyncio.gather(*(session.stop(cause) for session in self.sessions.copy()))

    def stop(self, cause: BaseException | None = None) -> None:
        if not (sessions := self.sessions.copy()):
            return

        # The keeper has its own timeouts. These apply if it is blocked, so they are a bit longer.
        stopped = self.keeper.submit(self._stop_sessions(cause))
        timeout = STOP_TIMEOUT + 1
        while timeout > 0 and not stopped.done():
            futures.wait([stopped], timeout)
            timeout = max(session.time_left() for session in sessions) + 1

    def handle_signals(self) -> None:
        """Handles the signals that would otherwise end the process at once."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in SIGNALS:
            if signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, _on_signal)
                self._watch_signals()

    @contextmanager
    def draining(self, drain: Callable[[], None], seconds: float) -> Iterator[None]:
        """In this block, SIGTERM calls `drain`, and ends the process only after `seconds`."""
        is_main = threading.current_thread() is threading.main_thread()
        if signal.getsignal(signal.SIGTERM) is not _on_signal:
            if not is_main:
                raise RuntimeError("drain has to handle SIGTERM: call `work` on the main thread")
            self._replaced = signal.signal(signal.SIGTERM, _on_signal)
            self._watch_signals()

        self._drains[drain] = seconds
        if self._drain:
            drain()
        try:
            yield
        finally:
            del self._drains[drain]
            # If another thread has drained, the main one knows of no signal, so the time runs on.
            if is_main and not self._drains:
                self._end_drain()

    def _end_drain(self) -> None:
        was_signalled, self._drain = self._drain is not None, None
        replaced, self._replaced = self._replaced, None
        self._has_drained = was_signalled and not callable(replaced)
        if replaced is not None:
            signal.signal(signal.SIGTERM, replaced)
            if was_signalled and callable(replaced):
                replaced(signal.SIGTERM, sys._getframe())

    def end_if_drained(self) -> None:
        """A program cannot tell a drain from an empty queue, and may call `work` again."""
        if self._has_drained:
            signal.raise_signal(signal.SIGTERM)

    def begin_drain(self, number: int) -> bool:
        """Returns False if the signal has to end the process now."""
        drains = self._drains.copy()
        if number != signal.SIGTERM or not drains or self._is_drain_over:
            return False

        if self._drain is None:
            self._drain = this = object()
            loop, seconds = self.keeper.loop, max(drains.values())
            loop.call_soon_threadsafe(loop.call_later, seconds, self._expire_drain, this)
            for drain in drains:
                drain()
        return True

    def _expire_drain(self, drain: object) -> None:
        if self._drain is drain:
            if self._drains:
                logger.warning("the drain timeout has expired, so the running tasks are given back")
            self._is_drain_over = True
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def run_on_main_thread(self, function: Callable[[], None]) -> bool:
        """Runs `function` in a signal handler. Returns False if there is none."""
        if signal.getsignal(PROBE) is not _on_probe:
            return False
        self.at_probe = function
        signal.pthread_kill(threading.main_thread().ident or 0, PROBE)
        return True

    def _watch_signals(self) -> None:
        """A Python handler does not run during a long call into C, so the keeper listens too."""
        if signal.getsignal(PROBE) == signal.SIG_DFL:
            signal.signal(PROBE, _on_probe)
        if self._wakeup is None:
            reader, writer = self._wakeup = socket.socketpair()
            reader.setblocking(False)
            writer.setblocking(False)
            loop = self.keeper.loop
            loop.call_soon_threadsafe(loop.add_reader, reader, self._read_signals, reader)
        if (other := signal.set_wakeup_fd(self._wakeup[1].fileno())) != -1:
            signal.set_wakeup_fd(other)

    def _read_signals(self, reader: socket.socket) -> None:
        for number in reader.recv(256):
            if number in SIGNALS and signal.getsignal(number) is _on_signal:
                if not self.begin_drain(number):
                    self.keeper.spawn(self._terminate(number))

    async def _terminate(self, number: int) -> None:
        """Does the work of `_on_signal` if the main thread cannot."""
        if signal.getsignal(PROBE) is not _on_probe:
            return
        self.was_probed = False
        signal.pthread_kill(threading.main_thread().ident or 0, PROBE)
        await asyncio.sleep(PROBE_TIMEOUT)
        if self.was_probed or signal.getsignal(number) is not _on_signal:
            return
        self.is_signalled = True
        await self._stop_sessions(None)
        with suppress(ImportError, AttributeError):
            import ctypes

            # `signal.signal` works only on the main thread.
            ctypes.pythonapi.PyOS_setsig(number, None)
            signal.raise_signal(number)
        os._exit(128 + number)

    def restore_signals(self) -> None:
        if self.sessions or threading.current_thread() is not threading.main_thread():
            return
        for number in (*SIGNALS, PROBE):
            if signal.getsignal(number) in (_on_signal, _on_probe):
                signal.signal(number, signal.SIG_DFL)
        if self._wakeup and (other := signal.set_wakeup_fd(-1)) != self._wakeup[1].fileno():
            signal.set_wakeup_fd(other)


current = Process()
# Finalizers of the parent's objects must not run in a child.
_inherited: list[object] = []


def has_children() -> bool:
    """Whether this process may have a child. Python before 3.13 cannot tell on macOS."""
    if not hasattr(os, "waitid"):
        return True
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _on_signal(number: int, _frame: object) -> None:
    # A handler that the program installed later may call the one that it replaced.
    if signal.getsignal(number) is not _on_signal or current.begin_drain(number):
        return
    # A terminal that closes, and `timeout`, send their signal twice.
    signal.signal(number, lambda _number, _frame: None)
    current.is_signalled = True
    try:
        current.stop()
    finally:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        # Process 1 ignores a signal that has no handler.
        os._exit(128 + number)


def _on_probe(_number: int, _frame: object) -> None:
    current.was_probed = True
    function, current.at_probe = current.at_probe, None
    if function:
        function()


def _at_exit() -> None:
    is_interactive = hasattr(sys, "ps1")
    current.stop(None if is_interactive else getattr(sys, "last_value", None))


def _after_fork() -> None:
    global current
    parent, current = current, Process()
    _inherited.append((parent, parent.sessions.copy()))
    _connection.drop_inherited_sockets()
    while parent.sessions:
        parent.sessions.pop().disown()
    parent.restore_signals()


@cache
def register_hooks() -> None:
    atexit.register(_at_exit)
    os.register_at_fork(after_in_child=_after_fork)
