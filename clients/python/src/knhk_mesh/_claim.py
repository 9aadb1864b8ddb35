"""Takes, renews and ends a claim. The client renews it, so that it expires if the client dies.

The rule is that of `knhk_mesh::lease` in Rust: renew when a third of the time is over, and try
again 200 ms after a failure. The claim is lost when the leader says so, or when only a reserve of
its time is left, even if a request is still under way.
"""

import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from ._client import TIMEOUT, Client, escape, ms
from ._errors import Lost, MeshError
from ._tasks import Background

RETRY = 0.2
# These errors pass when the leaders have held an election, or the node is less busy.
PASSING = {"no_majority", "no_leaders", "partitioned", "busy", "timeout"}
# After these errors it is of no use to ask again that the work be marked as done.
FINAL = {"usage", "conflict", "quota_exceeded", "too_large", "no_store", "disk_full"}


class Claim:
    """A claim that this program has taken."""

    name: str
    fence: int
    """Greater than the fences of all earlier holders, so that a resource can refuse those."""

    def __init__(self, client: Client, name: str, ttl: float, done_for: int | None = None) -> None:
        self.name = name
        self._path = f"claims/{escape(name)}"
        self._client = client
        self._ttl = ttl
        self._done_for = done_for
        self._nonce = secrets.randbits(53)
        self._renewed = (0.0, 0.0)
        self._lost = False
        self._cancelled = False

    @property
    def lost(self) -> bool:
        """Whether the work has to stop. This is true a fifth of `ttl` before the claim expires."""
        if self._left() <= self._ttl / 5:
            self._lost = True
        return self._lost

    def check(self) -> None:
        """Raises `Lost` if the work has to stop."""
        if self.lost:
            help = "somebody else may do the work now, and `knhk-mesh claims` shows who"
            raise Lost("lost", f"the claim {self.name} could not be kept", help) from None

    def _left(self) -> float:
        """The time of the claim that is left, with a margin of 1 % for the drift of clocks."""
        # The first clock stops while the machine sleeps, and the second one can be set back.
        monotonic, wall = self._renewed
        return self._ttl * 0.99 - max(time.monotonic() - monotonic, time.time() - wall)

    async def _act(self, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body = f'{{"action":"{action}","nonce":{self._nonce},"ttl_ms":{ms(self._ttl)}}}'
        # The other actions have their own loop, which ends with the claim.
        answer = await self._client.ask(
            "POST", self._path, body, patient=action == "take", done_for_ms=self._done_for
        )
        if action == "take":
            self.fence = answer["fence"]
        elif action == "renew" and answer["fence"] != self.fence:
            self._lost = True
        self._renewed = asked

    async def _take(self, wait: float) -> None:
        began = time.monotonic()
        while True:
            try:
                await self._act("take")
                if self._left() > self._ttl / 2:
                    return
                raise MeshError("timeout", "the claim was granted too late", "choose a longer ttl")
            except MeshError as error:
                waited = time.monotonic() - began
                is_awaited = error.code == "taken" and waited < wait
                if not is_awaited and (error.code not in PASSING or waited > max(wait, TIMEOUT)):
                    raise
            await asyncio.sleep(RETRY)

    async def _repeat(self, action: str) -> bool:
        """Tries until the claim is lost, and returns whether the action succeeded."""
        while not self.lost:
            try:
                await self._act(action)
                return True
            except Lost:
                self._lost = True
            except MeshError as error:
                if action == "done" and error.code in FINAL:
                    raise
                await asyncio.sleep(RETRY)
        return False

    async def _keep(self, owner: asyncio.Task[object]) -> None:
        async def renew() -> None:
            while not self.lost:
                early = self._left() - self._ttl * 2 / 3
                if early > 0:
                    await asyncio.sleep(min(early, RETRY))
                else:
                    await self._repeat("renew")

        # A renewal may hang for longer than the claim lasts.
        async with Background(renew):
            while not self.lost:
                await asyncio.sleep(min(RETRY, self._ttl / 20))
            # In `knhk_mesh.sync` this does nothing, because the task has only entered the block.
            self._cancelled = owner.cancel()

    @asynccontextmanager
    async def _hold(self, wait: float, lock: bool) -> AsyncIterator["Claim"]:
        owner = asyncio.current_task()
        assert owner is not None
        await self._take(wait)
        is_done = False
        try:
            # Many claims end before there is anything to renew or to check.
            async with Background(lambda: self._keep(owner), after=min(RETRY, self._ttl / 20)):
                yield self
            is_done = not lock and await self._repeat("done")
            if not is_done:
                self.check()
        except asyncio.CancelledError:
            if self._cancelled and (sys.version_info < (3, 11) or owner.cancelling() == 1):
                self.check()
            raise
        finally:
            if sys.version_info >= (3, 11) and self._cancelled:
                owner.uncancel()
            self._lost = True
            if not is_done:
                # If this fails, the claim expires.
                with suppress(MeshError, asyncio.TimeoutError):
                    await asyncio.wait_for(self._act("release"), self._left())
