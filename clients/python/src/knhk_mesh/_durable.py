"""The calls of an attempt whose outcome later starts get: subtasks, steps, waits, checkpoints."""

import asyncio
import threading
from collections.abc import AsyncIterable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from pydantic_core import to_json

from . import _payloads, _values
from ._calls import Call, is_in_async_code
from ._claim import Claim
from ._client import Client, Json, insist
from ._endings import Ending, GiveUp
from ._keeper import wait_for_thread
from ._queues import NewTask
from ._start import Start, cancel_function
from ._steps import Steps
from ._subtask_items import Items, Options
from ._subtasks import Subtasks
from ._time import Duration

FORKED = "a forked child cannot act for its parent's attempt"

T = TypeVar("T")

# The threads of one function may make their first calls at the same moment.
_creating = threading.Lock()


class DurableCalls(Claim):
    """A part of `Attempt`, which sets the fields that have no default here."""

    id: str
    _queue: str
    _task: Json
    _authors: str | None
    _began: float
    _call: Call | None
    _ending_raised: Ending | None

    _checkpoint: Any = None
    _has_read_checkpoint = False
    _saving: asyncio.Future[None] | None = None
    # Most tasks make none of these calls, so each is built when it is first needed.
    _start: Start | None = None
    _steps: Steps | None = None
    _subtasks: Subtasks | None = None

    @property
    def checkpoint(self) -> Any:  # noqa: ANN401
        """The last value that an attempt has saved, as text, bytes or plain JSON; or None."""
        self._has_read_checkpoint = True
        return self._checkpoint

    @checkpoint.setter
    def checkpoint(self, value: object) -> None:
        self._checkpoint = value

    def subtasks(
        self,
        queue: str,
        items: Items,
        *,
        batch: str | None = None,
        returns: object = None,
        return_exceptions: bool = False,
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        weight: int | Callable[[Any], int] = 1,
        stop_if_changed: bool = True,
        progress: bool = False,
        window: None = None,
        timeout: None = None,
    ) -> Any:  # noqa: ANN401
        """Runs a task for each item, and returns the list of results. Async code awaits it.

        While they are unfinished, it leaves the function, and this task holds no slot and uses no
        attempt. **The function then starts again**, and has to ask for the same items. Keep a
        model's plan in a step for that.

        Equal items are numbered across the whole start, so each runs. Where a checkpoint or a
        branch makes that number uncertain, the task fails: pass the round as `batch` then.

        If a start has other items in place of finished ones, as after a deploy, the task fails
        before they are added, and retrying it lets it go on. `stop_if_changed=False` adds them.

        The other options are those of `Mesh.map`. Nobody waits here, so `progress` shows nothing,
        and `window` and `timeout` are refused.
        """
        if window is not None or timeout is not None:
            raise TypeError(
                "subtasks takes no window or timeout, because nobody waits for them: `limit` "
                "bounds the time of each, and a throttle of their queue how many run at once"
            )

        task = NewTask("", None, (), attempts, limit, priority)
        options = Options(task, weight, batch, returns, return_exceptions, stop_if_changed)
        start = self._open_start()
        start.refuse_in_step("subtasks")
        with _creating:
            if self._subtasks is None:
                self._subtasks = Subtasks(
                    self._client,
                    self._queue,
                    self._task,
                    start,
                    lambda: self._has_read_checkpoint,
                )
        subtasks, preparer = self._subtasks, self._subtasks.preparer(queue, items, options)

        async def in_async_code() -> list[Any]:
            start.note_awaited("subtasks", call)
            await preparer.add_all(items)
            results = await self._on_own_loop(subtasks.run(queue, preparer, options))
            if results is None:
                cancel_function()
                raise start.leave()
            return results

        if is_in_async_code():
            start.not_awaited.append("subtasks")
            call = in_async_code()
            return call
        if isinstance(items, AsyncIterable):
            raise TypeError("only an async function can pass an async iterable")
        for item in items:
            preparer.add(item)

        results = self._block_on(subtasks.run(queue, preparer, options))
        if results is None:
            raise start.leave()
        return results

    def step(self, name: str, function: Callable[[], object], *, returns: object = None) -> Any:  # noqa: ANN401
        """Calls `function` here, and stores its result under `name`. Async code awaits it.

        A later start gets the stored result, and does not call the function. Each start gets it
        in the same form: decoded as the type `returns`, or else as text, bytes or plain JSON.

        The function has no parameter, and may be async. If it raises, nothing is stored, and the
        name may be used again. Otherwise a start may use a name only once: a loop puts its round
        into the name. Steps may run in parallel, and inside each other.
        """
        return self._open_steps().step(name, function, returns)

    def wait_for(
        self,
        name: str,
        *,
        question: str | None = None,
        timeout: Duration | None = None,
        returns: object = None,
    ) -> Any:  # noqa: ANN401
        """Returns the value of the signal `name`, or None after `timeout`. Async code awaits it.

        Until then, it leaves the function as `subtasks` does, once the running steps are stored.
        **The function then starts again.** The timeout counts from the first call. People see the
        `question`, and answer with `Mesh.signal`. A start may use a name only once.
        """
        return self._open_steps().wait_for(name, question, timeout, returns)

    def previous(self, returns: object = None) -> Any:  # noqa: ANN401
        """The result of the newest done task with this key, or None. Async code awaits it.

        From this call on, the queue keeps the last result of the key until that is forgotten.
        """
        return self._open_steps().previous(returns)

    def _open_steps(self) -> Steps:
        if self._client.is_inherited:
            raise RuntimeError(FORKED)
        start = self._open_start()
        with _creating:
            steps = self._steps = self._steps or Steps(self, start)
        return steps

    def save_checkpoint(self, value: object) -> Any:  # noqa: ANN401
        """Saves a value that later attempts get as `checkpoint`. Async code awaits it."""
        self._note_checkpoint()
        saving = self._save(self._client, _values.encode_checkpoint(value))
        if not is_in_async_code():
            return self._block_on(saving)

        # It begins at once, so that a missing `await` loses nothing.
        self._saving = asyncio.ensure_future(self._on_own_loop(saving))
        return self._saving

    def _note_checkpoint(self) -> None:
        """A function that has caught `WaitingForSubtasks` would save what it has made of that."""
        if self._start:
            self._start.leave_again()
        if self._subtasks:
            self._subtasks.note_checkpoint()

    def _open_start(self) -> Start:
        with _creating:
            if self._start is None:
                self._start = Start(self._client.loop, self._began)
            return self._start

    async def _on_own_loop(self, work: Coroutine[None, None, T]) -> T:
        """A plain function may run an event loop of its own."""
        if asyncio.get_running_loop() is self._client.loop:
            return await work
        return await wait_for_thread(self._submit(work))

    def _block_on(self, work: Coroutine[None, None, T]) -> T:
        running = self._submit(work)
        try:
            return running.result()
        finally:
            # The thread may have been interrupted.
            running.cancel()

    def _submit(self, work: Coroutine[None, None, T]) -> Future[T]:
        if self._client.is_inherited:
            work.close()
            raise RuntimeError(FORKED)
        return asyncio.run_coroutine_threadsafe(work, self._client.loop)

    @property
    def _awaited(self) -> Ending | None:
        """The ending of a function that has left to wait for subtasks, or should have."""
        return self._start.ending if self._start else None

    def _ending_instead_of_result(self) -> Ending | None:
        """Why the result that the function has returned must not count."""
        if self._start and self._start.not_awaited and not self._awaited:
            return GiveUp(f"the function has not awaited `{self._start.not_awaited[0]}`")
        if self._steps and not self._awaited and (method := self._steps.not_awaited()):
            return GiveUp(f"the function has not awaited `{method}`")
        return self._awaited

    async def _save(self, client: Client, value: _values.Encoded) -> None:
        body = await _payloads.store(client, self._queue, "checkpoint", value.raw)
        body |= {"fence": self.fence, "checkpoint_type": value.media_type}
        await insist(client, "PUT", self._path.replace("tasks", "checkpoints", 1), to_json(body))
        # This attempt sees what a later one would.
        self.checkpoint = _values.decode(_payloads.to_data(value.raw), value.media_type)

    async def _after_block(self, has_failed: bool) -> None:
        if self._start:
            self._start.close()
        # `gather` leaves the other branches running, and the next start would pay them again.
        may_start_again = has_failed or self._ending_raised is not None
        if self._start and may_start_again and not (self._lost or self._client.is_inherited):
            await self._start.until_steps_are_stored()

    def _forget(self) -> None:
        super()._forget()
        # This breaks a cycle, so that long bodies and results are freed at once.
        self._steps = None
