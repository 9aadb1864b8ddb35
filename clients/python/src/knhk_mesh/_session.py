"""What one `connect` holds at its node: the attachment of its agent, and leases."""

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from . import _process
from ._answers import Answers
from ._cancellations import Cancellations
from ._client import RETRY, Client, escape, logger, ms
from ._errors import MeshError
from ._keeper import wait_for_thread
from ._process import STOP_TIMEOUT
from ._publisher import Publisher

# An agent counts as asleep if its program has been silent for this time.
AGENT_TTL = 15


class Lease(Protocol):
    """A claim or an attempt, as its session sees it."""

    _is_granted: bool
    _promises_exclusion: bool

    def _abort(self) -> None: ...

    def _note_stop(self, cause: BaseException | None, is_exit: bool) -> None: ...

    def _hand_over(self) -> asyncio.Task[None]: ...


class Session:
    """Calls use `client` on the program's event loop.

    `spare` is a second client for the keeper, the background thread that renews leases.
    """

    def __init__(
        self, client: Client, agent: str | None, skills: Sequence[str], on_end: Callable[[], None]
    ) -> None:
        self.client = client
        self.process = _process.current
        self.keeper = self.process.keeper
        # It connects at its first request, which most programs make only at their end.
        self.spare = client.clone(self.keeper.loop)
        # The keeper adds the tasks of maps on another connection, so that those long requests
        # delay no renewal or withdrawal.
        self.adder = client.clone(self.keeper.loop)
        self.cancellations = Cancellations(self.spare)
        # Until when each map that ends waits for the next answer of the node.
        self.deadlines: dict[object, float] = {}
        self.publisher = Publisher(client)
        self.answers = Answers(client)
        self.leases: set[Lease] = set()
        # Whether `work` waits for the node without a limit.
        self.workers_wait = True
        self.has_warned_of_outage = False
        self.agent = escape(agent or "")
        self._description: dict[str, object] = {"skills": list(skills), "ttl_ms": ms(AGENT_TTL)}
        self._attaching = asyncio.Lock()
        # The agent's reports by key, and the connection on which the node has got them all.
        self._numbers: dict[str, object] = {}
        self._numbers_connection = 0
        self._reporting = asyncio.Lock()
        self._attached_at: float | None = None
        # Several programs can share a name, and the agent stays until the last of them ends.
        self._number = secrets.randbits(53)
        self._on_end = on_end
        self._renewing: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self.process.sessions.add(self)
        self.keeper.defer(self._watch)

    def warn_of_outage(self, error: MeshError) -> None:
        if not self.has_warned_of_outage:
            self.has_warned_of_outage = True
            logger.warning("the worker waits for its node: %s", error.message)

    async def attach(self, *, patient: bool = True, **changes: str) -> str:
        """Attaches the agent until the end of the session, and returns its address."""
        async with self._attaching:
            # The request may have its effect although it is cancelled.
            self._attached_at = self._attached_at or math.inf
            # All fields are sent, because the node may have been restarted.
            description = {**self._description, **changes}
            address = await self._put_agent(self.client, description, patient)
            self._description = description
        if self._renewing is None:
            self._renewing = asyncio.create_task(self._stay_attached())
        if self._numbers_connection != self.client.connections:
            await self._repeat_reports(patient)
        return address

    async def _repeat_reports(self, patient: bool) -> None:
        """A node that starts again has forgotten the numbers too."""
        connection = self.client.connections
        for key in list(self._numbers):
            async with self._reporting:
                await self._put_number(key, self._numbers[key], patient)
        self._numbers_connection = connection

    async def report(self, key: str, number: object) -> None:
        if not self.agent:
            return await self._put_number(key, number, patient=True)

        try:
            await self._report_attached(key, number)
        except MeshError as error:
            if error.code != "not_found" or self._attached_at is None:
                raise
            # The request has reached a restarted node before the attachment.
            await self.attach()
            await self._report_attached(key, number)

    async def _report_attached(self, key: str, number: object) -> None:
        # With the lock, a repetition of the former number cannot overtake this one.
        async with self._reporting:
            await self._put_number(key, number, patient=True)
            self._numbers[key] = number

    async def _put_number(self, key: str, number: object, patient: bool) -> None:
        await self.client.ask("PUT", f"summaries/{escape(key)}", number, patient=patient)

    async def _put_agent(self, client: Client, description: object, patient: bool) -> str:
        path, asked = f"agents/{self.agent}", time.monotonic()
        attached = await client.ask("PUT", path, description, patient=patient, program=self._number)
        self._attached_at = asked
        return str(attached["address"])

    async def _stay_attached(self) -> None:
        lost = self.client.lost
        while True:
            # A node that starts again has forgotten its agents.
            timer = self.client.loop.call_later(AGENT_TTL / 3, lost.set)
            try:
                await lost.wait()
            finally:
                timer.cancel()
            lost.clear()
            if self.client.is_stopping:
                return
            try:
                await self.attach(patient=False)
            except MeshError as error:
                if error.code == "unreachable":
                    await asyncio.sleep(RETRY)
                    lost.set()

    async def _watch(self) -> None:
        """Runs on the keeper. Renews the agent if the loop is blocked; cleans up if it closed."""
        self._watching = asyncio.current_task()
        while not self.client.is_stopping:
            await asyncio.sleep(AGENT_TTL / 15)
            if self.client.loop.is_closed():
                self.keeper.spawn(self._finish(None))
                return
            if time.monotonic() - (self._attached_at or math.inf) > AGENT_TTL / 2:
                with suppress(MeshError):
                    await self._put_agent(self.spare, self._description, patient=False)

    async def close(self, cause: BaseException | None = None) -> None:
        """Ends the session from the program's event loop. A cancellation does not stop that."""
        if self.client.is_inherited or self.client.is_closed:
            return
        try:
            if cause is None and asyncio.get_running_loop() is self.client.loop:
                await self.flush()
            elif self._has_unsent and self._stopping is None:
                await wait_for_thread(self.keeper.submit(self._drain_unsent()))
        finally:
            await self._close(cause)

    async def flush(self) -> None:
        await self.answers.drain()
        await self.publisher.flush()

    @property
    def _has_unsent(self) -> bool:
        return bool(self.publisher.pending or self.answers.pending)

    async def _drain_unsent(self) -> None:
        await asyncio.gather(
            self.publisher.drain_at_exit(self.spare, STOP_TIMEOUT / 3),
            self.answers.drain_at_exit(STOP_TIMEOUT / 3),
        )

    async def _close(self, cause: BaseException | None) -> None:
        if self.client.is_closed:
            return
        is_loop_open = not self.client.loop.is_closed()
        self.client.close()
        if is_loop_open:
            for lease in self.leases.copy():
                lease._abort()
            if self._renewing:
                self._renewing.cancel()
        if self._stopping and self._stopping.done():
            # The interpreter exits, and may have stopped the keeper.
            return
        ended = self.keeper.submit(self._finish(cause))
        if is_loop_open:
            await wait_for_thread(ended)
            self.process.restore_signals()

    async def _finish(self, cause: BaseException | None) -> None:
        await self.stop(cause, is_exit=False)
        self.process.sessions.discard(self)
        self.spare.close()
        self.adder.close()
        self.cancellations.close()
        self._on_end()

    async def stop(self, cause: BaseException | None, is_exit: bool = True) -> None:
        """Runs on the keeper, and gives back all that the session holds."""
        if self._stopping is None and self._has_unsent:
            await self._drain_unsent()
        if self._stopping is None:
            self.client.interrupt()
            if self._watching:
                self._watching.cancel()
            for lease in (leases := self.leases.copy()):
                lease._note_stop(cause, is_exit)
            self._stopping = self.keeper.spawn(self._give_back(leases))
        await asyncio.wait([self._stopping])

    async def _give_back(self, leases: set[Lease]) -> None:
        deadline = time.monotonic() + STOP_TIMEOUT
        # A request that still waits for a task would take the next one that is given back.
        if waiting := [lease._hand_over() for lease in leases if not lease._is_granted]:
            await asyncio.wait(waiting, timeout=STOP_TIMEOUT / 3)
        if self.process.is_signalled and _process.has_children():
            # A subprocess may go on with the work, so its claim has to last until it expires.
            leases = {it for it in leases if not (it._promises_exclusion and it._is_granted)}
        ending = [lease._hand_over() for lease in leases]
        if self._attached_at is not None:
            ending.append(self.keeper.spawn(self._detach()))
        if ending:
            # What is left then expires.
            await asyncio.wait(ending, timeout=deadline - time.monotonic())
        # The tasks of a map do not expire, so it goes on for as long as the node answers.
        while (running := [it for it in ending if not it.done()]) and self.time_left() > 0:
            await asyncio.wait(
                running, timeout=self.time_left(), return_when=asyncio.FIRST_COMPLETED
            )
        for task in ending:
            task.cancel()

    def time_left(self) -> float:
        """For how many more seconds its maps wait for the node. Any thread may ask."""
        return max(self.deadlines.copy().values(), default=0) - time.monotonic()

    async def _detach(self) -> None:
        with suppress(MeshError):
            path = f"agents/{self.agent}"
            await self.spare.ask("DELETE", path, patient=False, program=self._number)

    def disown(self) -> None:
        """Runs in a forked child, which must not touch what its parent holds."""
        self.client.disown()
