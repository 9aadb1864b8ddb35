"""What a node returns. Its `/v1/openapi.json` describes each field.

A later release may add values to an enumeration, so each state, kind and reason can be any text.
"""

from base64 import b64decode
from typing import Annotated, Literal, TypeAlias

from pydantic import BaseModel, BeforeValidator, Field


def _decode(data: object) -> object:
    return b64decode(data["base64"]) if isinstance(data, dict) else data


Data: TypeAlias = Annotated[str | bytes, BeforeValidator(_decode)]
"""A text, or bytes if they are not UTF-8."""

Value: TypeAlias = Data | int | list[Data]
"""A single value, a counter, or the members of a set."""

State: TypeAlias = Literal["starting", "idle", "working", "waiting", "asleep", "gone"] | str

Stream: TypeAlias = Literal["stdout", "stderr"]


def as_bytes(data: Value) -> bytes:
    """Returns the bytes that were stored, also if they came back as a text."""
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes):
        raise TypeError(f"a {type(data).__name__} is not a single value, so it has no bytes")
    return data


class Item(BaseModel):
    """A key and its value, which is None after a deletion or an expiry."""

    key: Data
    type: str
    value: Value | None
    author: str | None
    author_name: str | None = None
    agent: str | None = None
    at_ms: int | None
    concurrent: bool

    @property
    def value_bytes(self) -> bytes | None:
        """A single value as bytes, also if it is valid UTF-8."""
        return None if self.value is None else as_bytes(self.value)


class VersionedItem(Item):
    """What `Mesh.item` returns."""

    version: str
    """For `if_version`."""


class File(BaseModel):
    """A file, without its bytes."""

    name: str
    size: int
    hash: str
    executable: bool = False
    author: str
    author_name: str | None
    agent: str | None
    at_ms: int
    expires_ms: int | None
    holders: list[str]
    shortfall: str | None = None
    """After a `put_file` that has left fewer than two copies: why."""


class _Received(BaseModel):
    message: Data
    sender: str
    sender_name: str | None
    sender_agent: str | None = None
    at_ms: int

    @property
    def message_bytes(self) -> bytes:
        """The message as bytes, also if it is valid UTF-8."""
        return as_bytes(self.message)

    @property
    def reply_to(self) -> str:
        """The address of the sender, for `send`."""
        return f"{self.sender_agent}@{self.sender}" if self.sender_agent else self.sender


class Message(_Received):
    """A message on a topic."""

    topic: Data


class Letter(_Received):
    """A message in an inbox."""

    id: str
    answer_by_ms: int | None = None
    """Until when the sender of a question waits, in milliseconds since 1970."""
    traceparent: str | None = None
    """If it belongs to a trace: the parent for the work on it."""
    deliveries: int = 1
    """How often it was handed out since the start of its node, including this time."""
    missing_writes: str | None = None
    """The name of the sender's node, if what that had written before has not arrived in time."""

    @property
    def is_question(self) -> bool:
        """Whether the sender waits for a `reply`."""
        return self.answer_by_ms is not None


class ClaimInfo(BaseModel):
    """A claim that is held or done."""

    name: str
    state: Literal["held", "done"] | str
    holder: str
    node: str
    fence: int
    left_ms: int


class PastAttempt(BaseModel):
    """An attempt in the history of a task."""

    number: int
    fence: int
    worker: str
    started_ms: int
    duration_ms: int | None = None
    end: str | None = None
    """None while it runs, else `done`, `failed`, `timeout`, `lost`, `released` or `cancelled`."""
    error: str | None = None


class Reply(BaseModel):
    """A question of a task, and its answer."""

    number: int
    question: str
    text: str
    by: str


class SubtaskQuestion(BaseModel):
    """A subtask that waits for `Mesh.reply_to_task`, or a wait that has a question."""

    queue: str
    id: str
    fence: int
    question: str
    signal: str | None = None
    """For a wait: the name with which `Mesh.signal` answers. The task `id` has that wait."""


class TreeStep(BaseModel):
    """A step or a wait, without its result."""

    name: str
    kind: Literal["step", "wait"] | str
    question: str | None = None
    left_ms: int | None = None
    """For an open wait: the time until its timeout."""
    timed_out: bool = False


class Step(TreeStep):
    """A step or a wait of a task. The result of a wait is its signal."""

    state: str
    """`waiting`, `done`, `failed` or `cancelled`."""
    result: Data | None = None
    result_file: str | None = None
    result_type: str | None = None
    by: str | None = None
    """The worker of a step, or the sender of a signal."""
    added_ms: int | None = None
    error: str | None = None


class TreeTask(BaseModel):
    """A row of a task's tree. The counts are those of its subtasks, steps and waits."""

    level: int
    """0 for the root, 1 for its subtasks, and so on."""
    queue: str
    id: str
    state: str
    unfinished: int
    done: int
    failed: int
    step: TreeStep | None = None
    """If it is a step or a wait, whose `id` no other call takes."""


class Task(BaseModel):
    """A task. In a list, a long body is None, and `body_file` names the file that has it."""

    id: str
    number: int
    state: str
    """`waiting`, `held`, `done`, `failed` or `cancelled`."""
    body: Data | None
    body_file: str | None
    after: list[str]
    attempts: int
    max_attempts: int
    limit_ms: int
    holder: str | None
    fence: int
    left_ms: int | None
    result: Data | None
    result_file: str | None
    error: str | None
    traceparent: str | None = None
    """The trace in which it was added."""
    priority: int = 0
    author: str | None = None
    added_ms: int | None = None
    history: list[PastAttempt] = []
    """Its attempts, the oldest first. Only `Mesh.task` returns them."""
    signed_by: str | None = None
    """The id of the node of `author`. Both are None if the task is unsigned."""
    result_signed_by: str | None = None
    body_hash: str | None = None
    """If `body_file` is an ordinary file: the hash that it has to have."""
    result_hash: str | None = None
    rejected: str | None = None
    """`task` or `result`, if that is not genuine. It is left out then, and `error` says why."""
    body_type: str | None = None
    """The media type of the body, if it has one."""
    result_type: str | None = None
    weight: int = 1
    waits_for: str | None = None
    """`delay`, `retry`, `input`, `throttle`, `subtasks` or `signal`; else None."""
    question: str | None = None
    """What its last attempt has asked, until that has a reply."""
    replies: list[Reply] = []
    checkpoint: Data | None = None
    checkpoint_file: str | None = None
    checkpoint_type: str | None = None
    parent: str | None = None
    """For a subtask: the queue of the task that has added it, a `/`, and its id."""
    key: str | None = None
    key_holder: str | None = None
    """If it waits for its key: the id of the task that has that, or gets it next."""
    subtask_questions: list[SubtaskQuestion] = []
    """The open questions of its waits and its descendants. Only `Mesh.task` returns them."""
    tree: list[TreeTask] = []
    """It and its first subtasks, steps and waits, if it has any. Only `Mesh.task` returns it."""
    missing_writes: str | None = None
    """The name of the worker's node, if what that had written before the result has not arrived."""

    @property
    def body_bytes(self) -> bytes | None:
        """The body as bytes, also if it is valid UTF-8."""
        return None if self.body is None else as_bytes(self.body)

    @property
    def result_bytes(self) -> bytes | None:
        """The result as bytes, also if it is valid UTF-8."""
        return None if self.result is None else as_bytes(self.result)


class Log(BaseModel):
    """The end of both outputs of an attempt. `attempt` is 0 before the first one."""

    attempt: int
    fence: int
    ended: bool
    """Whether nothing more follows."""
    stdout_bytes: bytes
    stderr_bytes: bytes
    stdout_skipped: int
    """How many earlier bytes are no longer kept."""
    stderr_skipped: int

    @property
    def stdout(self) -> str:
        """The standard output as a text."""
        return self.stdout_bytes.decode(errors="replace")

    @property
    def stderr(self) -> str:
        """The standard error as a text."""
        return self.stderr_bytes.decode(errors="replace")


class FinishedTask(Task):
    """A task of `Mesh.follow_results`: done, failed or cancelled."""

    cursor: str
    """Pass it as `after` to go on behind this task."""


class LogChunk(BaseModel):
    """A piece of `Mesh.follow_logs`. Only output has a text and bytes."""

    kind: str
    """`output`; `gap` if output is missing here; or `attempt` if a task starts again."""
    cursor: str
    """With it as `after`, the stream goes on after this piece, at any node."""
    queue: str
    id: str
    """That of the task or subtask."""
    fence: int
    """New at each start of a task."""
    attempt: int
    stream: Stream
    text: str
    data: bytes
    skipped: int
    """Of a gap: how many bytes are missing, or 0 if that is unknown."""
    reason: str | None
    """Of an attempt: `waited` if the task has waited, or else how its last attempt has ended."""


class Change(BaseModel):
    """Something that a node did to a value, a file, a task or a claim."""

    scope: str
    kind: str
    action: str
    name: Data
    task: str | None
    fence: int | None
    count: int | None
    agent: str | None
    at_ms: int | None


class Changes(BaseModel):
    """What a node did, the oldest first."""

    node: str
    changes: list[Change]
    truncated: bool
    leaders_error: str | None
    """Why tasks and claims are missing, if the leaders could not be asked."""


class Worker(BaseModel):
    """A process that serves a queue."""

    queue: str
    name: str
    id: int
    tasks: list[str]
    """The ids of the tasks that it holds."""
    failures: int
    """How many of its attempts have failed in a row."""
    paused_ms: int | None = None


class Throttle(BaseModel):
    """The limits of a queue, for all its workers together."""

    rate: str | None
    burst: int | None
    concurrency: int | None


class Hold(BaseModel):
    """A worker has told the whole queue to retry later."""

    worker: str
    left_ms: int


class Queue(BaseModel):
    """A queue, and how many of its tasks are in each state. The `ready` ones also wait."""

    name: str
    waiting: int
    ready: int
    held: int
    done: int
    failed: int
    cancelled: int
    forgotten: int = 0
    """Finished tasks that were dropped for age or room since the queue was last cleared."""
    forgotten_failed: int = 0
    """Those of them that had failed or were cancelled. `wait_for_tasks` adds them to `failed`."""
    forgotten_up_to: int = 0
    """For a batch, the highest number among its forgotten ids."""
    epoch: int = 0
    """Rises with each recovery of the leaders."""
    questions: int = 0
    """How many of the tasks that wait need a reply."""
    throttle: Throttle | None = None
    hold: Hold | None = None


class Agent(BaseModel):
    """An agent, which gets what is sent to `address`."""

    address: str
    node: str
    region: str
    skills: list[str]
    state: State
    note: str


class Found(BaseModel):
    """Some or all of the `total` agents that match. `unanswered` nodes did not list theirs."""

    total: int
    agents: list[Agent]
    unanswered: int


class Totals(BaseModel):
    """The totals of what agents report. `coverage` is the share of the nodes that is included."""

    count: int
    sum: float | None
    avg: float | None
    min: float | None
    max: float | None
    p50: float | None
    p90: float | None
    p99: float | None
    coverage: float
    age_ms: int


class Summary(Totals):
    """The totals of the mesh, and those of each region."""

    regions: dict[str, Totals]
    lost_regions: list[str]


class Problem(BaseModel):
    """What is wrong, and what to do about it."""

    code: str
    message: str


class Copies(BaseModel, extra="allow"):
    """The machines that store the claims and tasks of the mesh, or of a region."""

    region: str | None
    current: list[str]
    behind: list[str]
    single_points_of_failure: list[str] = []
    """The voters whose loss would stop the tasks and claims now."""
    availability: str = ""
    """One line for people: whether one machine can stop them, and what would end that."""
    warning: str | None


class Status(BaseModel, extra="allow"):
    """The state of a node. `model_extra` has the other fields of `knhk-mesh status`."""

    name: str
    node: str
    mesh: str
    region: str
    state: str
    members: int
    converged: bool
    partition: str
    problems: list[Problem]
    copies: list[Copies] = []
    admin: bool = False
    admins: list[str] = []
    frozen: list[str] = []
    rights: list[str] | None = None
    """The only rights of the node; None if it has all."""


class Token(BaseModel):
    """An agent token, without its secret."""

    id: str
    agent: str
    rights: list[str]
    created_ms: int
    until_ms: int | None
    session: bool


class CreatedToken(Token):
    """A new agent token. Pass its `url` and `token` to `connect`."""

    token: str = Field(repr=False)
    url: str | None


class Rights(BaseModel):
    """A connection may do all that both its token and its node allow. None stands for no limit."""

    token: Token | None
    node: list[str] | None
