"""The background thread that renews and releases leases, whatever the program's event loop does."""

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Any, TypeVar

# A deferred job starts after this time, or at most twice as late. Most leases end sooner, and then
# cost no thread switch.
DELAY = 0.1

T = TypeVar("T")
Work = Coroutine[Any, Any, None]


class _Loop(asyncio.SelectorEventLoop):
    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:  # noqa: ANN401
        try:
            return await super().getaddrinfo(host, port, **options)
        except RuntimeError:
            # Thread pools refuse work while the interpreter exits.
            return socket.getaddrinfo(host, port, **options)


class Keeper:
    """An event loop on a daemon thread. It takes no locks, because signal handlers call it."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop = _Loop()
        # Each job has the tick at which it was deferred.
        self._deferred: dict[Callable[[], Work], int] = {}
        self._tick = 0
        self._has_timer = False
        # An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        self.thread = threading.Thread(target=self.loop.run_forever, name="knhk-mesh", daemon=True)
        self.thread.start()

    def submit(self, work: Work) -> Future[None]:
        """Starts `work` from any thread. Cancelling the future does not stop it."""
        ended: Future[None] = Future()
        ended.set_running_or_notify_cancel()

        def start() -> None:
            self.spawn(work).add_done_callback(lambda _: ended.set_result(None))

        self.loop.call_soon_threadsafe(start)
        return ended

    def spawn(self, work: Work) -> asyncio.Task[None]:
        """Starts `work` from the keeper's own thread."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def defer(self, job: Callable[[], Work]) -> None:
        """Starts `job` after `DELAY`, unless it is dropped before."""
        self._deferred[job] = self._tick
        self._set_timer()

    def drop(self, job: Callable[[], Work]) -> None:
        self._deferred.pop(job, None)

    def _set_timer(self) -> None:
        if not self._has_timer:
            self._has_timer = True
            self.loop.call_soon_threadsafe(
                self.loop.call_later, DELAY, self._start_deferred, context=Context()
            )

    def _start_deferred(self) -> None:
        self._has_timer = False
        for job, tick in self._deferred.copy().items():
            if tick < self._tick:
                self.drop(job)
                self.spawn(job())
        self._tick += 1
        if self._deferred:
            self._set_timer()


async def wait_for_thread(ended: Future[T]) -> T:
    """Unlike `asyncio.wrap_future`, this logs no error if the waiting loop is closed first."""
    loop, is_due = asyncio.get_running_loop(), asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(is_due.set)

    ended.add_done_callback(wake)
    while not ended.done():
        # Threads cannot wake a loop after a forked child has closed its copy of it.
        timer = loop.call_later(DELAY, is_due.set)
        await is_due.wait()
        timer.cancel()
        is_due.clear()
    return ended.result()


async def in_thread(function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but the end of the loop or the program does not wait for it."""
    ended: Future[T] = Future()

    def run() -> None:
        try:
            ended.set_result(function())
        except Exception as error:
            ended.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await wait_for_thread(ended)
