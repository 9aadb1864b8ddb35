"""The errors of the node and of the client, which have the same form."""

import json
import re
from typing import Any

CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class MeshError(Exception):
    """A request failed. Programs can rely on `code`, and `help` says what to do."""

    def __init__(self, code: str, message: str, help: str, **details: Any) -> None:
        super().__init__(code, message, help)
        self.code = code
        self.message = message
        self.help = help
        self.details = details

    def __str__(self) -> str:
        return f"{self.message}; {self.help}"


class Taken(MeshError):
    """Somebody else has the claim, and `details["holder"]` says who."""


class Done(Taken):
    """The claim is done, so it is of no use to wait for it."""


class Lost(MeshError):
    """The claim could not be kept, so somebody else may do the work."""


class Empty(MeshError):
    """The queue has no task for this worker."""


class Incomplete(MeshError):
    """Some results of a queue are missing.

    `details["results"]` has the others, `details["missing"]` the reason for each id without one,
    and `details["forgotten"]` the number of tasks that the queue no longer knows.
    """


class Missed(MeshError):
    """A stream has skipped `details["count"]` items, or an unknown number if that is 0.

    It goes on if it is read again.
    """


class TaskFailed(MeshError):
    """A task has no result. `code` is `failed` or `cancelled`."""

    @property
    def id(self) -> str:
        """The id of the task."""
        return str(self.details["id"])

    @property
    def traceback(self) -> str:
        """The end of the standard error of its last attempt, which has the remote traceback."""
        return str(self.details.get("traceback", ""))

    def __str__(self) -> str:
        remote = f"\n\nAt the worker:\n{printable(self.traceback).rstrip()}" if self.traceback else ""
        return super().__str__() + remote


class WaitTimeout(MeshError, TimeoutError):
    """The `timeout` of a wait for tasks is over."""


def lost(why: object) -> MeshError:
    """The error of a transfer whose connection has failed."""
    help = "check it with `knhk-mesh status`, and try again"
    return MeshError("unreachable", f"the node is not reachable: {why}", help)


def parse_error(body: bytes) -> MeshError:
    try:
        fields = json.loads(body)["error"]
        kinds = {"taken": Taken, "done": Done, "lost": Lost}
        if fields["code"] == "taken" and "--wait" in fields["help"]:
            # The node names a flag of the command line.
            fields["help"] = "take another task, or wait for this one with wait=SECONDS"
        return kinds.get(fields["code"], MeshError)(**fields)
    except (ValueError, LookupError, TypeError):
        message = f"the answer is not that of a node: {body[:200]!r}"
        return MeshError("failed", message, "check the node with `knhk-mesh status`")


def printable(text: str) -> str:
    """Escapes the control characters of a text from others, which a terminal would obey."""
    return CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)
