"""Shared state, messages and claims for AI agents.

Begin with `connect`, or without asyncio with `knhk_mesh.sync.connect`. Durations are in seconds.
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
