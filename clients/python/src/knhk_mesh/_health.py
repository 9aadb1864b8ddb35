"""Decides when a supervised process is replaced because its calls keep failing (ADR 0139).

One input can leave a process broken, as a CUDA assertion does. Every later call then raises.
"""

from collections.abc import Callable

from ._attempt import Attempt
from ._endings import RetryLater
from ._faults import Failure

# So many tasks that fail in a row replace a process. The number doubles with each replacement that
# no success follows, so that the outage of an API does not keep reloading a model.
MAX_FAILURES = 3
# After so many such replacements, the cause is taken to lie outside the process.
MAX_PRECAUTIONS = 3
# The reason with which a process that is being replaced gives a task back.
REPLACED = "its process was replaced after failures"


def given_back() -> RetryLater:
    return RetryLater(0, reason=REPLACED)


def _is_failure(attempt: Attempt, error: Exception) -> bool:
    """Whether the end of an attempt may be the fault of its process."""
    if attempt._lost:
        return attempt._has_reported_limit
    # With `GiveUp`, the function itself blames the input.
    return isinstance(error, Failure)


class Health:
    def __init__(
        self, replacements: int, report: Callable[[int], None], retire: Callable[[str], None]
    ) -> None:
        """`replacements` counts those since the last success. `report` passes that number on."""
        self._replacements = replacements
        self._report, self._retire = report, retire
        # The tasks that have failed since the last success. One bad input fails each attempt.
        self._failed: set[tuple[str, str]] = set()
        self.is_broken = False

    def note_success(self) -> None:
        self._failed.clear()
        if self._replacements:
            self._replacements = 0
            self._report(0)

    def note_outcome(self, attempt: Attempt, error: Exception | None) -> None:
        if error is None:
            self.note_success()
        elif _is_failure(attempt, error):
            self._note_failure(attempt)

    def _note_failure(self, attempt: Attempt) -> None:
        self._failed.add((attempt.queue, attempt.id))
        if len(self._failed) >= MAX_FAILURES << self._replacements:
            self._replace(f"the calls of {len(self._failed)} tasks have failed in a row")

    def admits(self, attempt: Attempt) -> bool:
        """Whether a call may begin in this process. If not, its task has to be given back."""
        # Retries keep their order, so the same tasks follow a harmful input each time.
        is_last_retry = 1 < attempt.number == attempt._task["max_attempts"]
        follows_failure = bool(self._failed - {(attempt.queue, attempt.id)})
        if is_last_retry and follows_failure and self._replacements < MAX_PRECAUTIONS:
            self._replace(f"a call has failed, and the task {attempt.id} has one attempt left")
        return not self.is_broken

    def _replace(self, cause: str) -> None:
        if self.is_broken:
            return
        self.is_broken = True
        self._replacements += 1
        self._report(self._replacements)
        self._retire(cause)
