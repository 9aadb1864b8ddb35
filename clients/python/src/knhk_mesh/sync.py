"""The client for programs without asyncio. Threads can share it, and processes cannot.

It runs the asynchronous client on a thread, so it also works inside a running event loop.
"""

import asyncio
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator
from concurrent import futures
from contextlib import AbstractAsyncContextManager as AsyncContext
from contextlib import AbstractContextManager as Context
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from queue import Empty, SimpleQueue
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar, overload

from . import _futures, _map, _mesh, _otel, _process
from ._attempt import Attempt, Running
from ._calls import blocking_code
from ._client import FORKED, UNPICKLABLE, YEAR
from ._errors import MeshError
from ._mesh import Mesh as _Async
from ._release import OLDER_NODE
from ._time import Duration, seconds
from ._update import Edit, JsonEdit, Update, editing
from .models import Data, Letter

__all__ = ["Future", "Mesh", "as_completed", "connect"]

P = ParamSpec("P")
T = TypeVar("T")


class _Loop:
    """An event loop on a thread of its own."""

    def __init__(self) -> None:
        started = threading.Event()
        self._process = os.getpid()
        self._is_closed = False

        async def run() -> None:
            self._loop, self._closed = asyncio.get_running_loop(), asyncio.Event()
            started.set()
            await self._closed.wait()

        self._thread = threading.Thread(target=asyncio.run, args=[run()], daemon=True)
        self._thread.start()
        started.wait()

    @property
    def _is_running(self) -> bool:
        # A child has no copy of the thread, and an interpreter that exits has stopped it.
        return os.getpid() == self._process and not self._is_closed and not sys.is_finalizing()

    @property
    def _may_wait(self) -> bool:
        """False if the garbage collector ends a block on a thread that the block needs."""
        return threading.current_thread() not in (self._thread, _process.current.keeper.thread)

    def close(self) -> None:
        if self._is_running:
            self._is_closed = True
            self._loop.call_soon_threadsafe(self._closed.set)
            if self._may_wait:
                self._thread.join(_process.STOP_TIMEOUT)

    def start(self, function: Callable[[], Awaitable[T]]) -> futures.Future[T]:
        async def run() -> T:
            return await function()

        if threading.current_thread() is self._thread:
            raise RuntimeError("an async function cannot use this mesh: connect with asyncio")
        if os.getpid() != self._process:
            raise RuntimeError(FORKED)
        if self._is_closed or sys.is_finalizing():
            raise RuntimeError("the mesh is used after the end of its `with` block, or `close`")
        return asyncio.run_coroutine_threadsafe(run(), self._loop)

    def call(self, function: Callable[[], Awaitable[T]]) -> T:
        future = self.start(function)
        try:
            return future.result()
        finally:
            # This ends the request after Ctrl-C.
            future.cancel()

    def finish(self, function: Callable[[], Awaitable[object]]) -> bool:
        """Ends a block, unless that belongs to a parent process. Ctrl-C does not cancel this."""

        async def run() -> bool:
            return bool(await function())

        if not self._is_running:
            return False
        future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        return self._may_wait and future.result()

    @contextmanager
    def enter(self, context: AsyncContext[T]) -> Iterator[T]:
        is_entered = False

        async def enter() -> T:
            nonlocal is_entered
            entered = await context.__aenter__()
            is_entered = True
            return entered

        async def leave(*error: Any) -> bool | None:
            return is_entered and await context.__aexit__(*error)

        with ExitStack() as stack:
            # Ctrl-C may come just after the other thread has entered the block.
            stack.push(lambda *error: self.finish(lambda: leave(*error)))
            yield self.call(enter)

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        return iter(lambda: self.call(lambda: anext(items, None)), None)


def _call(
    method: Callable[Concatenate[_Async, P], Awaitable[T]],
) -> Callable[Concatenate["Mesh", P], T]:
    @wraps(method)
    def call(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.call(lambda: method(self._mesh, *args, **kwargs))

    return call


def _block(
    method: Callable[Concatenate[_Async, P], AsyncContext[T]],
) -> Callable[Concatenate["Mesh", P], Context[T]]:
    @wraps(method)
    def block(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> Context[T]:
        return self._loop.enter(method(self._mesh, *args, **kwargs))

    return block


def _stream(
    method: Callable[Concatenate[_Async, P], AsyncContext[AsyncIterator[T]]],
) -> Callable[Concatenate["Mesh", P], Context[Iterator[T]]]:
    @wraps(method)
    def stream(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Iterator[T]]:
        with self._loop.enter(method(self._mesh, *args, **kwargs)) as items:
            yield self._loop.iterate(items)

    return contextmanager(stream)


def _inbox(
    method: Callable[Concatenate[_Async, P], AsyncContext[AsyncIterator[Letter]]],
) -> Callable[Concatenate["Mesh", P], Context[Iterator[Letter]]]:
    stream = _stream(method)

    @wraps(method)
    def inbox(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Iterator[Letter]]:
        # The span that the asynchronous inbox sets does not reach the reader's thread.
        parent = _otel.Parent()

        def read() -> Letter | None:
            parent.clear()
            letter = next(letters, None)
            if letter:
                parent.set(letter.traceparent)
            return letter

        with stream(self, *args, **kwargs) as letters:
            try:
                yield iter(read, None)
            finally:
                parent.clear()

    return contextmanager(inbox)


def _take(
    method: Callable[Concatenate[_Async, P], AsyncContext[Attempt]],
) -> Callable[Concatenate["Mesh", P], Context[Attempt]]:
    @wraps(method)
    def take(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> Context[Attempt]:
        return _as_current(self._loop.enter(method(self._mesh, *args, **kwargs)))

    return take


@contextmanager
def _as_current(block: Context[Attempt]) -> Iterator[Attempt]:
    with block as attempt, Running(attempt, attempt.traceparent), blocking_code():
        yield attempt


def _work(
    method: Callable[Concatenate[_Async, P], Awaitable[int]],
) -> Callable[Concatenate["Mesh", P], int]:
    @wraps(method)
    def work(self: "Mesh", /, *args: Any, **kwargs: Any) -> int:
        worker = self._mesh._worker(*args, **kwargs)
        with worker.handling_sigterm():
            # The calling thread runs the function too, so one that is bound to it works.
            ended = self._loop.start(lambda: worker.run(lent_threads=1))
            ended.add_done_callback(lambda _: worker.threads.stop())
            try:
                worker.threads.serve()
                return ended.result()
            finally:
                ended.cancel()

    return work


def _map_method(
    method: Callable[Concatenate[_Async, P], object],
) -> Callable[Concatenate["Mesh", P], Generator[Any, None, None]]:
    def results(
        loop: _Loop, mapper: _map.Mapper, items: Iterable[Any]
    ) -> Generator[Any, None, None]:
        woken = threading.Event()
        try:
            loop.call(lambda: mapper.start(woken.set))
            timed_out = partial(loop.call, mapper.timed_out)
            yield from _map.blocking_results(mapper, items, woken, timed_out)
        finally:
            loop.finish(mapper.close)

    @wraps(method)
    def map(self: "Mesh", /, queue: str, items: Iterable[Any], **options: Any) -> Any:
        # If this raises, there must be no mapper yet, which would warn that nobody read it.
        iterator = iter(items)
        return results(self._loop, self._mesh._mapper(queue, items, **options), iterator)

    return map  # type: ignore[return-value]


class Future:
    """A task from `Mesh.submit` or `Mesh.future`. It stays in its queue like any other."""

    def __init__(self, loop: _Loop, future: _futures.Future) -> None:
        self.queue = future.queue
        self.id = future.id
        self._loop, self._future = loop, future

    def __repr__(self) -> str:
        return f"<Future of the task {self.id} of {self.queue}>"

    @property
    def missing_writes(self) -> str | None:
        """After `result`: the worker's node, if its earlier writes have not arrived in time."""
        return self._future.missing_writes

    def done(self) -> bool:
        """Asks whether `result` would not wait: the task is done, failed, cancelled or gone."""
        return self._loop.call(self._future.done)

    def result(self, timeout: Duration | None = None) -> Any:
        """Waits for the result, or raises `TaskFailed`. After `WaitTimeout`, the task goes on."""
        return self._loop.call(lambda: self._future.result(timeout))

    def cancel(self) -> None:
        """Cancels the task, unless it is finished."""
        self._loop.call(self._future.cancel)

    @property
    def _condition(self) -> NoReturn:
        """The functions of `concurrent.futures` read this first."""
        raise AttributeError("this is a future of the mesh: use `knhk_mesh.sync.as_completed`")


def as_completed(
    futures: Iterable[Future], timeout: Duration | None = None
) -> Generator[Future, None, None]:
    """Yields each future once, as soon as it is done. They may be of different queues.

    It raises `WaitTimeout` if some are unfinished after `timeout`. It cancels no task.
    """
    unique = dict.fromkeys(futures)
    if not all(isinstance(it, Future) for it in unique):
        raise TypeError("pass futures from `submit`; with asyncio, use `knhk_mesh.as_completed`")

    limit = 100 * YEAR if timeout is None else min(seconds(timeout), 100 * YEAR)
    deadline = time.monotonic() + max(limit, _futures.MIN_TIMEOUT)
    ended: SimpleQueue[Any] = SimpleQueue()
    waits = {}
    try:
        for future in unique:
            wait = future._loop.start(future._future._wait)
            wait.add_done_callback(ended.put)
            waits[wait] = future

        while waits:
            try:
                wait = ended.get(timeout=max(0, deadline - time.monotonic()))
            except Empty:
                first = next(iter(waits.values()))
                raise first._loop.call(partial(first._future._timed_out, limit)) from None
            wait.result()
            yield waits.pop(wait)
    finally:
        for wait in waits:
            wait.cancel()


def _submit(
    method: Callable[Concatenate[_Async, P], Awaitable[_futures.Future]],
) -> Callable[Concatenate["Mesh", P], Future]:
    @wraps(method)
    def submit(self: "Mesh", /, *args: P.args, **kwargs: P.kwargs) -> Future:
        return Future(self._loop, self._loop.call(lambda: method(self._mesh, *args, **kwargs)))

    return submit


class Mesh:
    """Has the methods of `knhk_mesh.Mesh`, without `async` and `await`."""

    def __init__(self, loop: _Loop, mesh: _Async) -> None:
        self._loop = loop
        self._mesh = mesh
        self.address: str = mesh.address

    def __enter__(self) -> "Mesh":
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            self._loop.finish(lambda: self._mesh._session.close(error))
        finally:
            self._loop.close()
        if not sys.is_finalizing():
            _process.current.restore_signals()

    def __reduce__(self) -> NoReturn:
        raise TypeError(UNPICKLABLE)

    def close(self) -> None:
        """Gives back all that this connection holds, and ends it. The end of its block does too."""
        self.__exit__(None, None, None)

    def future(self, queue: str, id: str, *, returns: object = None) -> Future:
        return Future(self._loop, self._mesh.future(queue, id, returns=returns))

    future.__doc__ = _Async.future.__doc__

    @overload
    def update(
        self, key: Data, function: Edit, *, ttl: Duration | None = None, wait: Duration = 300
    ) -> Data: ...

    @overload
    def update(
        self,
        key: Data,
        function: JsonEdit,
        *,
        json: bool,
        ttl: Duration | None = None,
        wait: Duration = 300,
    ) -> Any: ...  # noqa: ANN401

    def update(
        self,
        key: Data,
        function: JsonEdit,
        *,
        json: bool = False,
        ttl: Duration | None = None,
        wait: Duration = 300,
    ) -> Any:
        # The function runs on the calling thread, so that it may block, and use this mesh.
        update = Update(self._mesh._client, key, ttl, wait, json)
        while True:
            try:
                current = self._loop.call(update.begin)
                with editing():
                    value = function(current)
                if (written := self._loop.call(partial(update.commit, value))) is not None:
                    return written
            finally:
                self._loop.finish(update.release)

    update.__doc__ = (_Async.update.__doc__ or "").replace("and may be async", "and may block")

    get = _call(_Async.get)
    get_bytes = _call(_Async.get_bytes)
    item = _call(_Async.item)
    items = _call(_Async.items)
    set = _call(_Async.set)
    set_many = _call(_Async.set_many)
    delete = _call(_Async.delete)
    incr = _call(_Async.incr)
    add = _call(_Async.add)
    remove = _call(_Async.remove)
    watch = _stream(_Async.watch)
    put_file = _call(_Async.put_file)
    get_file = _call(_Async.get_file)
    files = _call(_Async.files)
    delete_file = _call(_Async.delete_file)
    publish = _call(_Async.publish)
    publish_many = _call(_Async.publish_many)
    flush = _call(_Async.flush)
    subscribe = _stream(_Async.subscribe)
    send = _call(_Async.send)
    ask = _call(_Async.ask)
    reply = _call(_Async.reply)
    inbox = _inbox(_Async.inbox)
    claim = _block(_Async.claim)
    claims = _call(_Async.claims)
    reopen = _call(_Async.reopen)
    reserve = _block(_Async.reserve)
    add_task = _call(_Async.add_task)
    add_tasks = _call(_Async.add_tasks)
    take = _take(_Async.take)
    work = _work(_Async.work)
    map = _map_method(_Async.map)
    submit = _submit(_Async.submit)
    save_checkpoint = _call(_Async.save_checkpoint)
    reply_to_task = _call(_Async.reply_to_task)
    signal = _call(_Async.signal)
    steps = _call(_Async.steps)
    throttle = _call(_Async.throttle)
    task = _call(_Async.task)
    tasks = _call(_Async.tasks)
    results = _call(_Async.results)
    logs = _call(_Async.logs)
    follow_results = _stream(_Async.follow_results)
    follow_logs = _stream(_Async.follow_logs)
    workers = _call(_Async.workers)
    queues = _call(_Async.queues)
    wait_for_tasks = _call(_Async.wait_for_tasks)
    retry_task = _call(_Async.retry_task)
    cancel_task = _call(_Async.cancel_task)
    cancel_tasks = _call(_Async.cancel_tasks)
    forget = _call(_Async.forget)
    clear_queue = _call(_Async.clear_queue)
    find = _call(_Async.find)
    set_state = _call(_Async.set_state)
    report = _call(_Async.report)
    aggregate = _call(_Async.aggregate)
    status = _call(_Async.status)
    changes = _call(_Async.changes)
    freeze = _call(_Async.freeze)
    unfreeze = _call(_Async.unfreeze)
    invite = _call(_Async.invite)
    rights = _call(_Async.rights)
    create_token = _call(_Async.create_token)
    tokens = _call(_Async.tokens)
    revoke_token = _call(_Async.revoke_token)


class _Unconnected(Mesh):
    """What `connect` returns if it fails. Its block or its first call raises the error."""

    def __init__(self, retry: Callable[[], Mesh]) -> None:
        self._retry = retry

    def __getattr__(self, name: str) -> Any:
        if name not in ("_loop", "_mesh", "address"):
            raise AttributeError(name)
        vars(self).update(vars(self._retry()))
        return vars(self)[name]

    def __enter__(self) -> Mesh:
        _ = self._mesh
        return self

    def close(self) -> None:
        if "_mesh" in vars(self):
            super().close()


def _connect(function: Callable[P, Awaitable[_Async]]) -> Callable[P, Mesh]:
    def now(*args: P.args, **kwargs: P.kwargs) -> Mesh:
        connecting = function(*args, **kwargs)
        loop = _Loop()
        try:
            mesh = Mesh(loop, loop.call(lambda: connecting))
        except BaseException:
            loop.close()
            raise
        _process.current.handle_signals()
        return mesh

    @wraps(function)
    def connect(*args: P.args, **kwargs: P.kwargs) -> Mesh:
        try:
            return now(*args, **kwargs)
        except MeshError as error:
            if error.code == OLDER_NODE:
                raise
            first = error

        def retry() -> Mesh:
            # A program may start its node between this call and its `with`.
            if first.code != "unreachable":
                raise first
            return now(*args, **kwargs)

        return _Unconnected(retry)

    return connect


connect = _connect(_mesh.connect)
