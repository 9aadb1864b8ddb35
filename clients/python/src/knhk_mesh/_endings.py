"""The exceptions with which a worker says why an attempt has no result."""

from ._client import ms
from ._time import Duration

MAX_DELAY_MS = 7 * 86_400_000
MAX_QUESTION = 4_096


def tail(text: object) -> str:
    """The end of a text, as a node accepts it."""
    return str(text)[-1000:].encode(errors="replace").decode()


class Ending(Exception):
    """Ends the attempt in whose function or block it is raised."""

    checkpoint: object = None
    # The traceback, once its frames are dropped.
    _trace: str | None = None

    def fields(self) -> dict[str, object]:
        """What the node is told."""
        raise NotImplementedError


class RetryLater(Ending):
    """Runs the task again after `seconds`, at no cost of an attempt.

    Without `seconds`, the wait begins at one second and doubles each time. With `hold_queue`, the
    whole queue waits as long, up to ten minutes. A `checkpoint` is saved first. Without a `reason`,
    the task shows the exception that was being handled.
    """

    def __init__(
        self,
        seconds: Duration | None = None,
        *,
        hold_queue: bool = False,
        reason: str = "",
        checkpoint: object = None,
    ) -> None:
        super().__init__(seconds)
        delay = ms(seconds)
        self._delay_ms = None if delay is None else min(max(delay, 0), MAX_DELAY_MS)
        self.hold_queue, self.reason, self.checkpoint = hold_queue, reason, checkpoint

    def fields(self) -> dict[str, object]:
        wait = {"delay_ms": self._delay_ms, "hold_queue": self.hold_queue}
        reason = self.reason or self.__cause__ or self.__context__ or ""
        return {"action": "retry_later", "error": tail(reason), **wait}


class GiveUp(Ending):
    """Fails the task at once, whatever attempts it has left."""

    def fields(self) -> dict[str, object]:
        return {"action": "give_up", "error": tail(f"GiveUp: {str(self) or self.__cause__ or ''}")}


class Misfit(GiveUp):
    """The body does not fit this worker's annotation. It may fit that of a newer one."""


class NeedsInput(Ending):
    """Frees the worker, and lets the task wait for a reply. A `checkpoint` is saved first.

    The next attempt has the answer in `Attempt.replies`.
    """

    def __init__(self, question: str, *, checkpoint: object = None) -> None:
        if not 1 <= len(question.encode()) <= MAX_QUESTION:
            raise ValueError("a question must have 1 to 4,096 bytes")
        super().__init__(question)
        self.question, self.checkpoint = question, checkpoint

    def fields(self) -> dict[str, object]:
        return {"action": "needs_input", "question": self.question}


class AwaitSubtasks(Ending):
    """Frees the worker, and lets the task wait until its subtasks have ended."""

    def __init__(self, fields: dict[str, object]) -> None:
        """The node has chosen the `fields`."""
        super().__init__()
        self._fields = fields

    def fields(self) -> dict[str, object]:
        return dict(self._fields)


class AwaitSignals(Ending):
    """Frees the worker, and lets the task wait until one of its waits has ended."""

    def fields(self) -> dict[str, object]:
        return {"action": "await_signals"}


class WaitingForSubtasks(BaseException):
    """Leaves a function that has to wait. `except Exception` does not catch it."""

    def __init__(self, ending: Ending) -> None:
        super().__init__("the task waits for subtasks or signals, and starts again after them")
        self.ending = ending


class SubtaskFailed(GiveUp):
    """A function cannot go on because of its subtasks. A further attempt would meet the same."""

    def fields(self) -> dict[str, object]:
        return {"action": "give_up", "error": tail(self)}
