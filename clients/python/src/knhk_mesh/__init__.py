"""Shared state, messages, tasks and claims for AI agents.

Begin with `connect`, or without asyncio with `knhk_mesh.sync.connect`.
A duration is a number of seconds, a `timedelta`, or a text such as `"1h30m"`.
"""

from . import models, sync
from ._attempt import Attempt, current_task
from ._claim import Claim
from ._endings import GiveUp, NeedsInput, RetryLater
from ._errors import (
    Done,
    Empty,
    Incomplete,
    Lost,
    MeshError,
    Missed,
    Taken,
    TaskFailed,
    WaitTimeout,
)
from ._futures import Future, as_completed
from ._logs import LogWriter
from ._mesh import Mesh, connect
from ._queues import NewTask
from ._trace import trace
from .models import as_bytes

__all__ = [
    "Attempt",
    "Claim",
    "Done",
    "Empty",
    "Future",
    "GiveUp",
    "Incomplete",
    "LogWriter",
    "Lost",
    "Mesh",
    "MeshError",
    "Missed",
    "NeedsInput",
    "NewTask",
    "RetryLater",
    "Taken",
    "TaskFailed",
    "WaitTimeout",
    "as_bytes",
    "as_completed",
    "connect",
    "current_task",
    "models",
    "sync",
    "trace",
]
