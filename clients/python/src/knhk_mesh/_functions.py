"""The methods of `Mesh` that treat a function as a task."""

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Literal

from . import _futures, _map, _queues, _values
from ._attempt import Attempt, current_task
from ._client import Client, escape, insist
from ._futures import Future, ValueTask
from ._session import Session
from ._time import Duration, seconds
from ._worker import Function, Queues, Worker
from .models import Queue


class Functions:
    _session: Session
    _client: Client

    def _worker(
        self,
        queue: Queues,
        function: Function | None = None,
        *,
        concurrency: int = 1,
        chunk_size: int | None = None,
        until_empty: bool = False,
        ttl: Duration = 30,
        authors: Sequence[str] | None = None,
        drain: Duration | None = None,
        lists: bool = True,
    ) -> Worker:
        attempt = partial(
            Attempt,
            self._session,
            ttl=seconds(ttl),
            until_empty=until_empty,
            authors=authors,
            is_loop=True,
        )
        drain = None if drain is None else seconds(drain)
        return Worker(
            self._session, queue, function, concurrency, chunk_size, attempt, drain, lists
        )

    async def work(
        self,
        queue: Queues,
        function: Function | None = None,
        *,
        concurrency: int = 1,
        chunk_size: int | None = None,
        until_empty: bool = False,
        ttl: Duration = 30,
        authors: Sequence[str] | None = None,
        drain: Duration | None = None,
        lists: bool = True,
    ) -> int:
        """Calls `function` with the body of each task, and makes what it returns the result.

        An exception fails only its attempt; see also `RetryLater`, `GiveUp` and `NeedsInput`. The
        annotation of the parameter, such as a dataclass, decodes the body. `concurrency` calls run
        at a time, on threads unless the function is async. With `chunk_size`, it gets a list of up
        to so many bodies, and returns a list of as many results.

        `queue` may be a list in the order of preference, or a mapping from queues to functions.
        With `until_empty`, it returns the number of its results once no task waits or is held, or
        only those that depend on a reply. `ttl` and `authors` are those of `take`.

        With `drain`, it takes no task after SIGTERM, and returns when its running calls have ended.
        If they take longer than that time, the signal ends the process.

        If the function takes under 5 ms, each slot takes up to 64 tasks at a time, and a crash can
        repeat their calls. With `lists=False`, each result is committed before the next call.
        """
        worker = self._worker(
            queue,
            function,
            concurrency=concurrency,
            chunk_size=chunk_size,
            until_empty=until_empty,
            ttl=ttl,
            authors=authors,
            drain=drain,
            lists=lists,
        )
        with worker.handling_sigterm():
            return await worker.run()

    def _mapper(
        self,
        queue: str,
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        batch: str | None = None,
        returns: object = None,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
        window: int = 4096,
        progress: bool = True,
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        weight: int | Callable[[Any], int] = 1,
    ) -> _map.Mapper:
        task = ValueTask("", None, (), attempts, limit, priority)
        options = _map.Options(
            task, weight, batch, window, returns, return_exceptions, timeout, progress
        )
        return _map.Mapper(self._session, queue, items, options)

    def map(
        self,
        queue: str,
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        batch: str | None = None,
        returns: object = None,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
        window: int = 4096,
        progress: bool = True,
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        weight: int | Callable[[Any], int] = 1,
    ) -> AsyncGenerator[Any, None]:
        """Runs a task for each item, and yields the results in order while the job runs.

        It reads `items` at most `window` ahead. At its end, it forgets its tasks, and cancels those
        that are unfinished. With `batch="x"`, the tasks `x-1`, `x-2` and so on stay and go on, and
        a second run does only those without a result. If an item fails or times out, the results
        stay too, and the error names their batch.

        It raises `TaskFailed`, or yields that with `return_exceptions`, and raises `WaitTimeout`
        if one result takes longer than `timeout`. `returns` is a type that decodes the results.
        `weight` may be a function of the item. The other options are those of `add_task`.

        An item that is an exception, as from an earlier `map`, gets no task. It is raised or
        yielded at its position, and so is the `TypeError` for an item that cannot be sent.
        """
        mapper = self._mapper(
            queue,
            items,
            batch=batch,
            returns=returns,
            return_exceptions=return_exceptions,
            timeout=timeout,
            window=window,
            progress=progress,
            attempts=attempts,
            limit=limit,
            priority=priority,
            weight=weight,
        )
        return _map.results(mapper, items)

    async def submit(
        self,
        queue: str,
        item: object,
        *,
        returns: object = None,
        id: str | None = None,
        after: Sequence[str] = (),
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        delay: Duration = 0,
        weight: int = 1,
        key: str | None = None,
    ) -> Future:
        """Adds one task as `map` does, with the options of `add_task`, and returns its future."""
        _queues.check_name(queue)
        decode = _values.Decoder(returns)
        body = _values.encode_body(item, has_id=id is not None)
        task = ValueTask(body.raw, id, after, attempts, limit, priority, delay, weight)
        task.media_type, task.former_bodies, task.key = body.media_type, body.former, key

        if key is None:
            id = await _futures.add(self._client, queue, task)
        else:
            async with self._client.key_order.turn(queue, [_queues.check_key(key)]):
                id = await _futures.add(self._client, queue, task)
        return Future(self._client, queue, id, decode, is_own=True)

    def future(self, queue: str, id: str, *, returns: object = None) -> Future:
        """The future of a task that any program has added. This sends no request."""
        _queues.check_name(queue)
        return Future(self._client, queue, id, _values.Decoder(returns), is_own=False)

    async def save_checkpoint(self, value: object, task: Attempt | None = None) -> None:
        """Saves a value that later attempts get as `Attempt.checkpoint`, for the current task."""
        task = task or current_task()
        task._note_checkpoint()
        await task._save(self._client, _values.encode_checkpoint(value))

    async def reply_to_task(
        self, queue: str, id: str, text: str, *, fence: int | None = None
    ) -> None:
        """Answers the question of a task, which then runs again.

        `fence` is the one that the task had when it showed the question, so that a late reply
        answers no later question. Only the first question of a task can be answered without it.
        """
        path = f"replies/{escape(queue)}/{escape(id)}"
        await insist(self._client, "POST", path, {"text": text, "fence": fence})

    async def throttle(
        self,
        queue: str,
        *,
        rate: str | None = None,
        burst: int | None = None,
        concurrency: int | Literal["off"] | None = None,
        lift_hold: bool = False,
    ) -> Queue:
        """Limits a queue for all its workers together, and returns it. None changes nothing.

        `rate` is like `"60/m"`, or `"off"`. Tasks are spaced evenly unless there is a `burst`.
        A `concurrency` of 0 pauses the queue. `lift_hold` ends the wait that `RetryLater` began.
        """
        change = {"rate": rate, "burst": burst, "concurrency": concurrency, "lift_hold": lift_hold}
        return Queue.model_validate(
            await insist(self._client, "PUT", f"throttles/{escape(queue)}", change)
        )
