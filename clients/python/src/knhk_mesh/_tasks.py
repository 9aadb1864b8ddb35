"""Work that lasts as long as a block."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any


@asynccontextmanager
async def in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        # A cancellation can get lost if the timeout of `wait_for` ends at the same moment.
        while task.cancel():
            await asyncio.wait([task], timeout=0.1)
