"""What the clients asked and got, and what was done to the nodes. Times are seconds of a run."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

# After these errors, nothing has happened. After any other, the request may still take effect.
REFUSALS = frozenset(
    "off busy conflict disk_failed done left lost not_found partitioned quota_exceeded taken "
    "wrong_clock".split()
)

# A node acknowledges these when they are on its own disk, and sends them on afterwards.
LOCAL_WRITES = ("increment", "add", "remove", "set", "set_expiring", "delete", "send", "publish")

_BEGUN = time.monotonic()


def now() -> float:
    return time.monotonic() - _BEGUN


def say(text: str) -> None:
    """Prints a step of the run, with the time of the nodes' logs and that of the history."""
    print(f"{time.strftime('%H:%M:%S', time.gmtime())} {now():6.1f} s  {text}", flush=True)


@dataclass
class Call:
    """A request to a node."""

    op: str
    node: str
    began: float
    ended: float
    # `ok`, the code of an error, `off` if no node listens, `no_answer`, or `unconfirmed`.
    code: str
    answer: Any = None
    # The key, the claim, or the receiver.
    name: str = ""
    # What tells this request from all others: its value, member, message, bit or nonce.
    token: int = 0
    ttl: float = 0

    @property
    def ok(self) -> bool:
        return self.code == "ok"

    @property
    def may_count(self) -> bool:
        return self.code not in REFUSALS

    @property
    def effective_by(self) -> float:
        """The time after which the request cannot take effect any more."""
        return self.ended if self.ok else float("inf")


@dataclass
class Letter:
    """A direct message in the answer to a request that began at `asked`."""

    node: str
    asked: float
    id: str
    token: int
    # When the node confirmed its removal.
    removed: float | None = None
    # The disk of the node has gone back to a time before that.
    is_forgotten: bool = False


@dataclass
class Subscription:
    """The events of one stream: the sender, and the message or `None` for a notice of a gap."""

    node: str
    began: float
    events: list[tuple[str | None, int | None]] = field(default_factory=list)


@dataclass
class Span:
    """A fault, or a time in which a process did not run."""

    kind: str
    nodes: list[str]
    began: float
    ended: float = float("inf")

    def overlaps(self, began: float, ended: float) -> bool:
        return self.began <= ended and began <= self.ended


@dataclass
class WrongClock:
    """A time in which a node ran with a clock that was `ahead_s` ahead, or behind if negative."""

    node: str
    ahead_s: int
    began: float
    ended: float = float("inf")


@dataclass
class Divergence:
    """A time in which the claims and tasks of a mesh had two histories, its two sides."""

    # These nodes use the second history from `forked` on. All other requests belong to the first.
    cut_off: list[str]
    # Both sides have all that was acknowledged before this.
    parted: float
    forked: float
    # From then on, a request may reach either side.
    healed: float = float("inf")
    merged: float = float("inf")

    def covers(self, call: Call) -> bool:
        return self.parted <= call.ended and call.began <= self.merged

    def separates(self, one: Call, other: Call) -> bool:
        """Whether `other` may have been answered by a side that did not know of `one`."""
        first, second = (c.node in self.cut_off and c.ended >= self.forked for c in (one, other))
        return self.covers(one) and (first != second or max(one.ended, other.ended) >= self.healed)


@dataclass
class Unmerged:
    """The file `unmerged.jsonl` of a node, and whether its status had the problem `unmerged`."""

    node: str
    read: float
    lines: list[dict[str, Any]]
    is_shown: bool


@dataclass
class FinalTask:
    state: str
    # The result, or the error in its place.
    result: str | None


@dataclass
class Hold:
    """A `claim` or a `task` that a command had to keep, and each time that it did not."""

    kind: str
    node: str
    began: float
    losses: list[str] = field(default_factory=list)


@dataclass
class FinalState:
    """What a node shows after all faults: its keys, and the fences of the claims that are done."""

    node: str
    keys: dict[str, Any]
    done: dict[str, int]


@dataclass
class Attempt:
    """An attempt as its task remembers it."""

    worker: str
    began: float
    ended: float
    end: str | None
    error: str | None = None


@dataclass
class CommandTask:
    """A task for `knhk-mesh work` at the end of a run. Its command prints so many `lines`."""

    id: str
    lines: int
    state: str
    attempts: int
    max_attempts: int
    result: str | None
    history: list[Attempt]


@dataclass
class History:
    calls: list[Call] = field(default_factory=list)
    letters: list[Letter] = field(default_factory=list)
    subscriptions: list[Subscription] = field(default_factory=list)
    faults: list[Span] = field(default_factory=list)
    outages: list[Span] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    finals: list[FinalState] = field(default_factory=list)
    # The tasks as the leader lists them at the end; `None` in a run without tasks.
    tasks: list[dict[str, Any]] | None = None
    # The dependencies of each task that was added.
    added: dict[str, list[str]] = field(default_factory=dict)
    commands: list[CommandTask] = field(default_factory=list)
    # For each worker that got SIGTERM, the time from the signal to its end.
    stops: list[Span] = field(default_factory=list)
    clocks: list[WrongClock] = field(default_factory=list)
    # The times that the disk of a node has forgotten.
    rollbacks: list[Span] = field(default_factory=list)
    divergences: list[Divergence] = field(default_factory=list)
    unmerged: list[Unmerged] = field(default_factory=list)
    # The tasks of a `Backlog` at the end, by `QUEUE/ID`; `None` in a run without one.
    backlog: dict[str, FinalTask] | None = None
    # The members that have gone for good.
    gone: list[str] = field(default_factory=list)
    # Commands that failed, processes that ended by themselves, and what did not recover.
    mishaps: list[str] = field(default_factory=list)

    def of(self, *ops: str) -> list[Call]:
        return [call for call in self.calls if call.op in ops]

    def is_diverged(self, call: Call) -> bool:
        return any(divergence.covers(call) for divergence in self.divergences)

    def are_apart(self, one: Call, other: Call) -> bool:
        """Whether two sides may have answered these requests, before their copies were merged."""
        return any(it.separates(one, other) and it.covers(other) for it in self.divergences)

    def roll_back(self, node: str, since: float, until: float) -> None:
        """The disk of `node` has forgotten this time: its writes, and the mail it got or read."""
        self.rollbacks.append(Span("rollback", [node], since, until))
        self.doubt(node, since, until)
        for letter in self.letters:
            is_removed = letter.removed is not None and letter.removed < since
            if letter.node == node and letter.asked < until and not is_removed:
                letter.is_forgotten = True
        read = {letter.token for letter in self.letters if not letter.is_forgotten}
        for call in self.of("send"):
            if call.ok and call.name == node and call.began < until and call.token not in read:
                call.code = "unconfirmed"

    def doubt(self, node: str, since: float, until: float = float("inf")) -> None:
        """The disk of `node` is lost, and maybe what only that disk had got `since` then."""
        for call in self.of(*LOCAL_WRITES):
            if call.ok and call.node == node and call.ended >= since and call.began <= until:
                call.code = "unconfirmed"
