"""Shared state, messages, tasks and claims for AI agents.

Begin with `connect`, or without asyncio with `knhk_mesh.sync.connect`.
A duration is a number of seconds, a `timedelta`, or a text such as `"1h30m"`.
"""

from . import models, sync
from ._claim import Claim
from ._errors import Done, Empty, Lost, MeshError, Missed, Taken
from ._mesh import Mesh, connect
from ._queues import Attempt, NewTask
from ._trace import trace

__all__ = [
    "Attempt",
    "Claim",
    "Done",
    "Empty",
    "Lost",
    "Mesh",
    "MeshError",
    "Missed",
    "NewTask",
    "Taken",
    "connect",
    "models",
    "sync",
    "trace",
]
