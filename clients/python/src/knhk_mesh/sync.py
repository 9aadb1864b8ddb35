"""The client for programs without asyncio. Threads can share it, and processes cannot.

It runs the asynchronous client on a thread, which renews claims while the program works.
"""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager as AsyncContext
from contextlib import AbstractContextManager as Context
from contextlib import ExitStack, closing, contextmanager
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from . import _mesh
from ._mesh import Mesh as _Async

__all__ = ["Mesh", "connect"]

P = ParamSpec("P")
T = TypeVar("T")


class _Loop:
    """An event loop on a thread of its own."""

    def __init__(self) -> None:
        started = threading.Event()
        self._process = os.getpid()

        async def run() -> None:
            self._loop, self._closed = asyncio.get_running_loop(), asyncio.Event()
            started.set()
            await self._closed.wait()

        self._thread = threading.Thread(target=asyncio.run, args=[run()], daemon=True)
        self._thread.start()
        started.wait()

    def close(self) -> None:
        if os.getpid() == self._process:
            self._loop.call_soon_threadsafe(self._closed.set)
            self._thread.join()

    def call(self, function: Callable[[], Awaitable[T]]) -> T:
        async def run() -> T:
            return await function()

        if os.getpid() != self._process:
            # A child has no copy of the thread, so the call would wait for ever.
            raise RuntimeError("the mesh is used after a fork: call `connect` in the child")
        if self._closed.is_set():
            raise RuntimeError("the mesh is used after the end of its `with` block")
        future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        try:
            return future.result()
        finally:
            # This ends the request after Ctrl-C.
            future.cancel()

    @contextmanager
    def enter(self, context: AsyncContext[T]) -> Iterator[T]:
        with ExitStack() as stack:
            entered = self.call(context.__aenter__)

            def leave(*error: Any) -> bool | None:
                # The claims and letters of a block belong to the process that entered it.
                is_own = os.getpid() == self._process
                return is_own and self.call(lambda: context.__aexit__(*error))

            stack.push(leave)
            yield entered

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


class Mesh:
    """Has the methods of `knhk_mesh.Mesh`, without `async` and `await`."""

    def __init__(self, loop: _Loop, mesh: _Async) -> None:
        self._loop = loop
        self._mesh = mesh
        self.address: str = mesh.address

    get = _call(_Async.get)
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
    subscribe = _stream(_Async.subscribe)
    send = _call(_Async.send)
    ask = _call(_Async.ask)
    reply = _call(_Async.reply)
    inbox = _stream(_Async.inbox)
    claim = _block(_Async.claim)
    claims = _call(_Async.claims)
    reopen = _call(_Async.reopen)
    reserve = _block(_Async.reserve)
    add_task = _call(_Async.add_task)
    add_tasks = _call(_Async.add_tasks)
    take = _block(_Async.take)
    task = _call(_Async.task)
    tasks = _call(_Async.tasks)
    queues = _call(_Async.queues)
    wait_for_tasks = _call(_Async.wait_for_tasks)
    retry_task = _call(_Async.retry_task)
    cancel_task = _call(_Async.cancel_task)
    clear_queue = _call(_Async.clear_queue)
    find = _call(_Async.find)
    set_state = _call(_Async.set_state)
    report = _call(_Async.report)
    aggregate = _call(_Async.aggregate)
    status = _call(_Async.status)


def _connect(function: Callable[P, AsyncContext[_Async]]) -> Callable[P, Context[Mesh]]:
    @wraps(function)
    def connect(*args: P.args, **kwargs: P.kwargs) -> Iterator[Mesh]:
        with closing(_Loop()) as loop, loop.enter(function(*args, **kwargs)) as mesh:
            yield Mesh(loop, mesh)

    return contextmanager(connect)


connect = _connect(_mesh.connect)
