"""Tells a fault of a task, which costs it an attempt, from a stop of its worker, which does not."""

import asyncio
import gc
import inspect
import signal
import sys
import traceback
from collections.abc import Iterator, Sequence
from types import CoroutineType, FrameType, MethodType
from typing import cast

from ._endings import Ending, GiveUp, NeedsInput, RetryLater, SubtaskFailed, WaitingForSubtasks
from ._errors import TaskFailed

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
# The attribute of a `SystemExit` that has cost a task its attempt.
BLAMED = "_knhk_mesh_blamed"

_scans: dict[asyncio.AbstractEventLoop, asyncio.Future[set[object]]] = {}


class Failure(Exception):
    """An exception of a worker's function, as text."""

    def __init__(self, description: str, trace: str) -> None:
        super().__init__(description)
        self._trace = trace


def _members(error: BaseException) -> Sequence[BaseException]:
    """Those of an exception group. Under Python 3.10, anyio has a class of its own for that."""
    if any(kind.__name__ == "BaseExceptionGroup" for kind in type(error).__mro__):
        return cast(Sequence[BaseException], getattr(error, "exceptions", ()))
    return ()


def _leaves(error: BaseException) -> list[BaseException]:
    return [leaf for member in _members(error) for leaf in _leaves(member)] or [error]


def _precedence(ending: Ending) -> tuple[bool, bool, bool, int]:
    delay = ending._delay_ms or 0 if isinstance(ending, RetryLater) else 0
    gives_up, asks = isinstance(ending, GiveUp), isinstance(ending, NeedsInput)
    return gives_up, asks, isinstance(ending, RetryLater), delay


def ending_in(error: BaseException, *, includes_failed_subtasks: bool = False) -> Ending | None:
    """The ending that `error` is. A group, as from a `TaskGroup`, must hold nothing else."""
    endings: list[Ending] = []
    for leaf in _leaves(error):
        if isinstance(leaf, WaitingForSubtasks):
            endings.append(leaf.ending)
        elif isinstance(leaf, Ending):
            endings.append(leaf)
        elif includes_failed_subtasks and _is_failed_subtask(leaf):
            endings.append(SubtaskFailed(cast(TaskFailed, leaf).message))
            endings[-1].__cause__ = leaf
        else:
            return None
    return max(endings, key=_precedence)


def _is_failed_subtask(error: BaseException) -> bool:
    return isinstance(error, TaskFailed) and bool(error.details.get("is_subtask"))


def _keep_trace(error: BaseException) -> None:
    if isinstance(error, GiveUp):
        error._trace = format_trace(error, is_loop=True)


def detach(error: BaseException) -> Exception:
    """Returns what stands for `error` without holding the locals of the failed call."""
    if isinstance(error, WaitingForSubtasks):
        return error.ending
    if ending := ending_in(error, includes_failed_subtasks=True):
        if ending is not error:
            _keep_trace(ending)
            drop_frames(error)
        error = ending
    if not isinstance(error, Exception) or isinstance(error, StopIteration | StopAsyncIteration):
        cause, error = error, RuntimeError(describe(error))
        error.__cause__ = cause

    _keep_trace(error)
    detached: Exception = error
    if not isinstance(error, Ending):
        detached = Failure(describe(error), format_trace(error, is_loop=True))

    drop_frames(error)
    return detached


def drop_frames(error: BaseException) -> None:
    """Removes the tracebacks of an exception, and of those that are chained or grouped in it."""
    waiting: list[BaseException | None] = [error]
    seen = set()
    while waiting:
        one = waiting.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        one.with_traceback(None)
        waiting += (one.__cause__, one.__context__)
        waiting += _members(one)


def format_trace(error: BaseException, is_loop: bool) -> str:
    """In a worker loop, the traceback begins at the function."""
    if isinstance(error, Failure | Ending) and error._trace is not None:
        return error._trace

    frames = error.__traceback__
    while is_loop and frames and frames.tb_frame.f_globals.get("__package__") == __package__:
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames))


def describe(error: BaseException) -> str:
    """The `error` of the task."""
    if isinstance(error, Failure):
        return str(error)
    if isinstance(error, SystemExit):
        return f"SystemExit: the task called sys.exit({error.code!r})"
    if _members(error):
        # The text of a group only counts its members.
        described = dict.fromkeys(map(describe, _leaves(error)))
        return f"{type(error).__name__}: {'; '.join(described)}"
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return type(error).__name__


def is_stop(error: BaseException | None) -> bool:
    """Whether Ctrl-C or the handler of a stop signal raised `error`, or led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        if isinstance(error, KeyboardInterrupt) or any(map(_handles_stop_signal, frames)):
            return True
        error = error.__context__
    return False


def is_cancelling() -> bool:
    """False if a `CancelledError` comes from the work itself. Python 3.10 cannot tell."""
    if sys.version_info >= (3, 11) and (task := asyncio.current_task()):
        return task.cancelling() > 0
    return True


async def failed_subtask() -> SystemExit | None:
    """The `sys.exit` with an error in another asyncio task that has ended the loop, if any.

    It does not pass through the block that awaits that task, which is cancelled instead.
    """
    # `asyncio.run` handles that exception while it cancels the rest, and a callback sees it.
    handled: list[BaseException | None] = []
    asyncio.get_running_loop().call_soon(lambda: handled.append(sys.exc_info()[1]))
    await asyncio.sleep(0)
    cause = handled[0]
    if not isinstance(cause, SystemExit) or not cause.code or is_stop(cause):
        return None
    codes = [frame.f_code for frame, _ in traceback.walk_tb(cause.__traceback__)]
    is_in_task = any(code.co_flags & inspect.CO_COROUTINE for code in codes)
    return cause if is_in_task and not hasattr(cause, BLAMED) else None


def _handles_stop_signal(frame: FrameType) -> bool:
    """A handler is known by its arguments, because it may have uninstalled itself."""
    code = frame.f_code
    # One more name is that of `*args`, if the function has it.
    values = [frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount + 1]]
    arguments = [it for value in values for it in (value if type(value) is tuple else [value])]
    return any(
        isinstance(number, int) and number in STOP_SIGNALS and isinstance(after, FrameType)
        for number, after in zip(arguments, arguments[1:], strict=False)
    )


async def is_timeout() -> bool:
    """Whether `asyncio.timeout` or `asyncio.wait_for` has cancelled the current task.

    A `CancelledError` does not tell. But a timeout stays in the state of expiring until the work
    that it has cancelled ends, so one that is still expiring a moment later waits for this task.
    """
    if not (expiring := await _scan()):
        return False
    await asyncio.sleep(0.02)
    return bool(expiring & await _scan())


async def _scan() -> set[object]:
    """The timeouts that are expiring. All tasks that are cancelled together share one scan."""
    loop = asyncio.get_running_loop()

    def scan() -> None:
        found, tasks = _scans.pop(loop), asyncio.all_tasks(loop)
        found.set_result({it for task in tasks for it in _expiring(task.get_coro())})

    if loop not in _scans:
        _scans[loop] = loop.create_future()
        # Only the stack of a suspended coroutine can be inspected.
        loop.call_soon(scan)
    return await asyncio.shield(_scans[loop])


def _expiring(coroutine: object) -> Iterator[object]:
    while isinstance(coroutine, CoroutineType):
        if coroutine.cr_code is asyncio.wait_for.__code__ and coroutine.cr_frame:
            # Before Python 3.12, the timer of `wait_for` completes this future.
            waiter = coroutine.cr_frame.f_locals.get("waiter")
            if isinstance(waiter, asyncio.Future) and waiter.done() and not waiter.cancelled():
                yield waiter
        if sys.version_info >= (3, 11):
            for held in gc.get_referents(coroutine):
                manager = held.__self__ if type(held) is MethodType else held
                if type(manager) is asyncio.Timeout and "expiring" in repr(manager):
                    yield manager
        coroutine = coroutine.cr_await
