"""Shared state, messages and claims for AI agents.

Begin with `connect`, or without asyncio with `knhk_mesh.sync.connect`.
A duration is a number of seconds, a `timedelta`, or a text such as `"1h30m"`.
"""

from . import models, sync
from ._claim import Claim
from ._errors import Done, Lost, MeshError, Missed, Taken
from ._mesh import Mesh, connect

__all__ = [
    "Claim",
    "Done",
    "Lost",
    "Mesh",
    "MeshError",
    "Missed",
    "Taken",
    "connect",
    "models",
    "sync",
]
