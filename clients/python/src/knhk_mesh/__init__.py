"""Shared state, messages, tasks and claims for AI agents.

Begin with `connect`, or without asyncio with `knhk_mesh.sync.connect`.
A duration is a number of seconds, a `timedelta`, or a text such as `"1h30m"`.
"""

from . import models, sync
from ._attempt import Attempt
from ._claim import Claim
from ._errors import Done, Empty, Incomplete, Lost, MeshError, Missed, Taken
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
    "Incomplete",
    "LogWriter",
    "Lost",
    "Mesh",
    "MeshError",
    "Missed",
    "NewTask",
    "Taken",
    "as_bytes",
    "connect",
    "models",
    "sync",
    "trace",
]
