"""Takes, renews and ends a claim. The keeper renews it, so that it expires if the client dies.

The rule is that of `knhk_mesh::lease` in Rust: renew when a third of the time is over, and try
again 200 ms after a failure. The claim is lost when the leader says so, or when only a reserve of
its time is left, even if a request is still under way.
"""

import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from typing import TypeVar

from ._client import PASSING, RETRY, TIMEOUT, Client, escape, logger, ms
from ._errors import Lost, MeshError
from ._release import OLDER_NODE
from ._session import Session

# After these errors of a request to take, it is unknown whether it had its effect.
DOUBTFUL = {"no_majority", "timeout", "unreachable", "left"}
# After these errors it is of no use to ask again that the work be marked as done.
FINAL = {"usage", "conflict", "quota_exceeded", "too_large", "no_store", "disk_full", OLDER_NODE}

# From this many leases on, all are renewed together.
MANY_LEASES = 16

C = TypeVar("C", bound="Claim")


class Claim:
    """A claim that this program has taken."""

    name: str
    fence: int
    """Greater than the fences of all earlier holders, so that a resource can refuse those."""
    _promises_exclusion = True

    def __init__(
        self, session: Session, name: str, ttl: float, done_for: int | None = None
    ) -> None:
        self.name = name
        self._path = f"claims/{escape(name)}"
        self._session = session
        self._client = session.client
        self._ttl = ttl
        self._done_for = done_for
        self._nonce = secrets.randbits(53)
        self._renewed = (0.0, 0.0)
        self._lost = False
        self._cancelled = False
        self._has_warned = False
        self._is_granted = False
        # The task that runs the block, while it does.
        self._owner: asyncio.Task[object] | None = None
        self._has_left = False
        # How the lease is to end, once that is decided: "done" or "release".
        self._ending: str | None = None
        self._settling: asyncio.Task[None] | None = None

    @property
    def lost(self) -> bool:
        """Whether the work has to stop. This is true a fifth of `ttl` before the claim expires."""
        return self._has_left or self._is_lost()

    def _is_lost(self) -> bool:
        if self._left() <= self._ttl / 5:
            self._lost = True
        return self._lost

    def check(self) -> None:
        """Raises `Lost` if the work has to stop."""
        if self.lost:
            help = "somebody else may do the work now, and `knhk-mesh claims` shows who"
            raise Lost("lost", f"the claim {self.name} could not be renewed", help) from None

    def _left(self) -> float:
        """The time of the claim that is left, with a margin of 1 % for the drift of clocks."""
        # The first clock stops while the machine sleeps, and the second one can be set back.
        monotonic, wall = self._renewed
        return self._ttl * 0.99 - max(time.monotonic() - monotonic, time.time() - wall)

    async def _act(self, client: Client, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body = f'{{"action":"{action}","nonce":{self._nonce},"ttl_ms":{ms(self._ttl)}}}'
        # The other actions have their own loop, which ends with the claim.
        answer = await client.ask(
            "POST", self._path, body, patient=action == "take", done_for_ms=self._done_for
        )
        if action == "take":
            self.fence = answer["fence"]
        elif action == "renew" and answer["fence"] != self.fence:
            self._lost = True
        self._renewed = asked

    async def _take(self, wait: float) -> None:
        began = time.monotonic()
        late_grants = 0
        undecided: MeshError | None = None
        while True:
            try:
                await self._act(self._client, "take")
                if self._left() > self._ttl / 2:
                    return
                # The answer may have waited for an event loop that was blocked.
                if (late_grants := late_grants + 1) <= 3:
                    continue
                raise MeshError("timeout", "the claim was granted too late", "choose a longer ttl")
            except MeshError as error:
                waited = time.monotonic() - began
                is_awaited = error.code == "taken" and waited < wait
                if error.code in DOUBTFUL:
                    undecided = error
                if not is_awaited and (error.code not in PASSING or waited > max(wait, TIMEOUT)):
                    # `busy` says that there is nothing to release, but an earlier try may hold it.
                    if undecided and error.code == "busy":
                        raise undecided from error
                    raise
            await asyncio.sleep(RETRY)

    async def _repeat(self, client: Client, action: str) -> bool:
        """Tries until the claim is lost, and returns whether the action succeeded."""
        while not self._is_lost() and self._ending != "release":
            try:
                await self._act(client, action)
                return True
            except Lost:
                # A renewal also fails if it arrives just after `done`.
                self._lost = self._lost or action == "done" or self._ending is None
                break
            except MeshError as error:
                if action == "done" and error.code in FINAL:
                    raise
                self._note_failure(error)
                await asyncio.sleep(RETRY)
        return False

    def _note_failure(self, error: MeshError) -> None:
        """Is called before a request is repeated."""
        # Otherwise the program would learn only that its claim is lost.
        if error.code == OLDER_NODE and not self._has_warned:
            self._has_warned = True
            logger.warning("the claim %s cannot be renewed: %s", self.name, error)

    async def _renew(self) -> None:
        while True:
            early = self._left() - self._ttl * 2 / 3
            if len(self._session.leases) >= MANY_LEASES:
                # Renewals at the same moment share one command of the node.
                early -= (time.monotonic() + early) % (self._ttl * 0.3)
            if early > 0:
                await asyncio.sleep(min(early, RETRY))
            elif not await self._repeat(self._session.spare, "renew"):
                return

    async def _keep(self) -> None:
        """Runs on the keeper until the lease has ended."""
        # A renewal may hang for longer than the claim lasts.
        renewing = asyncio.create_task(self._renew())
        while self in self._session.leases and self._ending != "release":
            if self._is_lost():
                with suppress(RuntimeError):
                    self._client.loop.call_soon_threadsafe(self._interrupt)
                break
            await asyncio.sleep(min(RETRY, self._ttl / 20))
        renewing.cancel()

    def _interrupt(self) -> None:
        # In `knhk_mesh.sync` this does nothing, because the task has only entered the block.
        if self._owner:
            self._cancelled = self._owner.cancel()

    def _abort(self) -> None:
        """Stops a block that still runs when its session is closed."""
        self._lost = self._lost or self._ending is None
        if self._owner and self._owner is not asyncio.current_task():
            self._owner.cancel()

    def _note_stop(self, cause: BaseException | None, is_exit: bool) -> None:
        """Is called on the keeper if the session ends first."""

    async def _prepare(self) -> None:
        """Runs between the grant and the block."""

    def _context(self) -> AbstractContextManager[object]:
        """Surrounds the block."""
        return nullcontext()

    def _accept_ending(self, raised: BaseException) -> bool:
        """Whether this exception ends the block as a result would."""
        return False

    async def _after_block(self, has_failed: bool) -> None:
        """Runs after the block, while the lease is still renewed."""

    async def _note_error(self, error: BaseException) -> None:
        """Is called if the block or its completion has raised `error`."""

    @asynccontextmanager
    async def _hold(self: C, wait: float, lock: bool) -> AsyncIterator[C]:
        owner = asyncio.current_task()
        assert owner is not None
        if not self._is_granted:
            await self._acquire(wait)
        try:
            try:
                self._owner = owner
                await self._prepare()
                with self._context():
                    yield self
            except BaseException as raised:
                is_ending = self._accept_ending(raised)
                await self._after_block(has_failed=isinstance(raised, Exception))
                if not is_ending:
                    raise
            else:
                await self._after_block(has_failed=False)
            finally:
                self._owner = None
            if not self._client.is_inherited:
                await self._complete(lock)
        except BaseException as error:
            if not self._client.is_inherited:
                await self._note_error(error)
                is_ours = self._cancelled and isinstance(error, asyncio.CancelledError)
                if is_ours and (sys.version_info < (3, 11) or owner.cancelling() == 1):
                    self.check()
            raise
        finally:
            if sys.version_info >= (3, 11) and self._cancelled:
                owner.uncancel()
            await self._end()

    async def _acquire(self, wait: float) -> None:
        self._client.check_caller()
        self._session.leases.add(self)
        try:
            if self._client.is_stopping:
                await self._client.refuse_while_stopping()
            await self._take(wait)
            if self._client.is_stopping:
                await self._client.refuse_while_stopping()
        except BaseException as error:
            if not isinstance(error, MeshError):
                await self._end()
            elif error.code in DOUBTFUL:
                self._end_later()
            else:
                self._forget()
            raise
        self._is_granted = True
        self._session.keeper.defer(self._keep)

    async def _complete(self, lock: bool) -> None:
        """Ends a block that has raised nothing. After a cancellation, the keeper does the rest."""
        if not lock and self._ending is None:
            self._ending = "done"
            try:
                if await self._repeat(self._client, "done"):
                    return self._forget()
            except Exception:
                # A session that is closed meanwhile has handed the result to the keeper.
                self._ending = "done" if self._client.is_closed else "release"
                raise
            self._ending = "release"
        self._lost = self._lost or self._ending == "release"
        self.check()

    def _forget(self) -> None:
        self._session.leases.discard(self)
        self._session.keeper.drop(self._keep)

    async def _end(self) -> None:
        """Releases the lease. If that fails or is cancelled, the keeper does it."""
        self._has_left = True
        if self not in self._session.leases or self._client.is_inherited:
            return
        try:
            if self._releases_at_once():
                self._ending = "release"
                with suppress(MeshError):
                    await self._release(self._client)
                    # A request to take that was cancelled may arrive after this one.
                    if self._is_granted:
                        self._forget()
        finally:
            self._end_later()

    def _releases_at_once(self) -> bool:
        return self._ending != "done" and not self._client.is_stopping

    async def _release(self, client: Client) -> None:
        with suppress(Lost):
            await self._act(client, "release")

    def _end_later(self) -> None:
        if self in self._session.leases:
            self._session.keeper.loop.call_soon_threadsafe(self._hand_over)

    def _hand_over(self) -> asyncio.Task[None]:
        """Runs on the keeper, and returns the task that ends the lease."""
        if self._settling is None:
            self._settling = self._session.keeper.spawn(self._settle())
        return self._settling

    async def _settle(self) -> None:
        spare = self._session.spare
        try:
            if self._ending == "done":
                with suppress(Exception):
                    if await self._repeat(spare, "done"):
                        return
            self._ending = "release"
            if not self._is_granted:
                # The node may still be working on the request to take.
                await asyncio.sleep(RETRY / 2)
            expires = time.monotonic() + self._ttl
            while time.monotonic() < expires:
                try:
                    return await self._release(spare)
                except MeshError as error:
                    if error.code in FINAL:
                        return
                await asyncio.sleep(RETRY)
        finally:
            self._forget()
