"""Compares the calls of `subtasks` in one start of a function with its earlier starts (ADR 0165).

The Rust library and the TypeScript client have the same rules.
"""

from collections import Counter
from enum import IntEnum

from ._client import Json


class Reuse(IntEnum):
    """What a call has got that an earlier one has had."""

    NONE = 0
    SHARED = 1
    """Some results, as a program may intend."""
    EARLIER_ROUND = 2
    """The results of the same list, in a round that the checkpoint has let this start skip."""


class Replay:
    """The subtasks that one start has asked for. `earlier` is always an answer of `/v1/starts`."""

    def __init__(self, checkpoint_fence: int) -> None:
        self._checkpoint_fence = checkpoint_fence
        self.since = 0
        """It may skip the subtasks of attempts before this fence."""
        self.replaced = 0
        self.newest = 0
        """The fence of the attempt that has added the newest subtask that it has read."""
        self._seen: set[str] = set()
        # By queue: how many those are, and how many are not older than the checkpoint.
        self._all: Counter[str] = Counter()
        self._recent: Counter[str] = Counter()
        self._has_ended_round = False
        # Whether it has read a subtask from before the checkpoint, and so skips no rounds.
        self._reads_from_start = False

    def note_checkpoint_read(self) -> None:
        """Until a function has looked at its checkpoint, it has skipped nothing because of it."""
        self.since = self._checkpoint_fence

    def note_end_of_round(self) -> None:
        self._has_ended_round = self.newest > 0

    def note_read(self, queue: str, call: int, has_name: bool, tasks: list[Json]) -> Reuse:
        """`has_name` is whether the call has a `batch`, which should name its round."""
        skips_rounds = self._has_ended_round and not self._reads_from_start
        reuse = Reuse.NONE
        for task in tasks:
            fence = task.get("parent_fence", self._checkpoint_fence)
            is_old, is_own = fence < self._checkpoint_fence, task.get("call") == call
            may_be_skipped = fence < self.since
            may_be_old_round = not has_name or (is_own and self._has_ended_round)
            if may_be_skipped and is_own and skips_rounds and not has_name:
                reuse = Reuse.EARLIER_ROUND
            elif (may_be_skipped and may_be_old_round) or task["id"] in self._seen:
                reuse = max(reuse, Reuse.SHARED)

            # Sharing a result says nothing about skipped rounds.
            self._reads_from_start |= is_old and is_own
            self.newest = max(self.newest, fence)
            self.note_asked(queue, task["id"], is_old)
        return reuse

    def note_asked(self, queue: str, id: str, is_old: bool = False) -> None:
        if id not in self._seen:
            self._seen.add(id)
            self._all[queue] += 1
            if not is_old:
                self._recent[queue] += 1

    def _unread_in(self, queue: str, earlier: Json) -> int:
        asked = self._recent if self.since else self._all
        return max(0, int(earlier["subtasks"].get(queue, 0)) - asked[queue])

    def skipped(self, earlier: Json) -> int:
        """How many subtasks of the earlier starts it has not asked for."""
        return sum(self._unread_in(queue, earlier) for queue in earlier["subtasks"])

    def unread(self, earlier: Json) -> int:
        """How many of those it is still expected to ask for."""
        return max(0, self.skipped(earlier) - int(earlier["skipped"]))

    def note_adding(self, queue: str, earlier: Json) -> int:
        """Notes that a call adds tasks without those. Returns how many they would replace."""
        replaced = min(self.unread(earlier), self._unread_in(queue, earlier))
        self.replaced = max(self.replaced, replaced)
        return replaced
