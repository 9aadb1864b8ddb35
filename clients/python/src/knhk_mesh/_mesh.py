"""The client. `sync` derives its methods from these."""

import asyncio
import logging
import math
import secrets
from base64 import b64encode
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from pathlib import Path
from typing import Any, Literal

from . import _files, _node
from ._claim import RETRY, Claim
from ._client import MAX_BODY, Client, Repeat, as_text, escape, ms
from ._connection import Address
from ._errors import MeshError
from ._paths import Reservation
from ._queues import Attempt, NewTask, add, insist, listed, whole
from ._streams import Inbox, events
from ._tasks import Background
from ._time import Duration, seconds
from .models import (
    ClaimInfo,
    Data,
    File,
    Found,
    Item,
    Letter,
    Message,
    Queue,
    State,
    Status,
    Summary,
    Task,
    Value,
)

# An agent counts as asleep if its program has been silent for this time.
AGENT_TTL = 15
# The most entries in one request.
MAX_BATCH = 256


@asynccontextmanager
async def connect(
    agent: str | None = None,
    *,
    skills: Sequence[str] = (),
    start: bool = False,
    data_dir: str | Path | None = None,
    url: str | None = None,
    token: str | None = None,
    scope: Literal["mesh", "region"] = "mesh",
    reconnect: Duration = 30,
) -> AsyncIterator["Mesh"]:
    """Connects to a node, and attaches `agent` until the end of the block.

    Without `agent`, the program acts in the name of the node. The node is found as the command
    line finds it, unless `url` and `token` name it. If none runs, `start` runs `knhk-mesh up`,
    which founds a mesh the first time. That node runs until `knhk-mesh down`. A node that is a
    service is not started, and the error says how to start it.

    If the node stops later, calls and streams wait for `reconnect` seconds until it is back. A
    write that was under way is repeated, and counts once.
    """
    if isinstance(skills, str):
        raise TypeError(f"skills is a list, such as [{skills!r}]")
    path = None if url else await asyncio.to_thread(_node.find, data_dir, start)
    async with AsyncExitStack() as stack:
        socket = stack.enter_context(_node.short(path)) if path else None
        address = Address(socket, url or "http://localhost", token)
        client = Client(address, seconds(reconnect), agent=agent, scope=scope)
        stack.callback(client.close)
        await client.connect()
        mesh = Mesh(client, agent, skills)
        if agent is None:
            mesh.address = (await mesh.status()).name
        else:
            await mesh.set_state("idle")
            stack.push_async_callback(mesh._detach)
            await stack.enter_async_context(Background(mesh._stay_attached))
        yield mesh


class Mesh:
    """The mesh as one agent or node sees it, which `connect` returns.

    All methods raise `MeshError` if they fail.
    """

    address: str
    """Where others send messages for this agent or node."""

    def __init__(self, client: Client, agent: str | None, skills: Sequence[str]) -> None:
        self._client = client
        self._agent = escape(agent or "")
        self._description = {"skills": list(skills), "ttl_ms": ms(AGENT_TTL)}
        self._attaching = asyncio.Lock()
        self._last_warning = ""
        # Several programs can share a name, and the agent stays until the last of them ends.
        self._number = secrets.randbits(53)

    async def get(self, key: Data) -> Value | None:
        """Returns the value of a key, or None if this node has none."""
        found = await self._if_present("GET", key)
        return Item.model_validate(found).value if found else None

    async def items(self, prefix: str = "") -> list[Item]:
        """Returns the keys that begin with `prefix`, with their values and authors."""
        return list(map(Item.model_validate, await self._client.ask("GET", "keys", prefix=prefix)))

    async def set(self, key: Data, value: Data, *, ttl: Duration | None = None) -> None:
        """Sets a value, for good or for `ttl` seconds. Of two writes, the later one wins."""
        await self._client.ask("PUT", f"keys/{escape(key)}", value, repeat="keyed", ttl_ms=ms(ttl))

    async def set_many(
        self,
        values: Mapping[Any, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Duration | None = None,
    ) -> None:
        """Sets many values in their order, much faster than one by one.

        This is no transaction. After a failure, `details["written"]` has the positions of the
        values that are known to be set.
        """
        entries = values.items() if isinstance(values, Mapping) else values
        await self._write_many("keys", entries, "keyed", ttl_ms=ms(ttl))

    async def delete(self, key: Data) -> bool:
        """Deletes a value of any type, and returns whether there was one."""
        return bool(await self._if_present("DELETE", key))

    async def incr(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> None:
        """Adds to a counter. After `ttl` seconds, all that this node has added stops counting."""
        await self._change(key, {"increment": by}, ttl)

    async def add(self, key: Data, member: Data, *, ttl: Duration | None = None) -> None:
        """Adds a member to a set, for good or for `ttl` seconds."""
        await self._change(key, {"add": _encode(member)}, ttl)

    async def _change(self, key: Data, change: dict[str, Any], ttl: Duration | None) -> None:
        path = f"keys/{escape(key)}"
        await self._client.ask("POST", path, change, repeat="keyed", ttl_ms=ms(ttl))

    async def remove(self, key: Data, member: Data) -> bool:
        """Removes a member from a set, and returns whether it was there."""
        return bool(await self._if_present("POST", key, {"remove": _encode(member)}))

    def watch(
        self, prefix: str = "", *, existing: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[Item]]:
        """Opens the changes of the keys under `prefix`; `existing` begins with those that exist."""
        return events(self._client, Item, "watch", prefix=prefix, existing=existing)

    async def put_file(
        self, name: str, source: _files.Place | bytes, *, ttl: Duration | None = None
    ) -> File:
        """Stores the file at a path, some bytes, or all that can be read from a binary file.

        Returns when a second lasting member has a copy. If none takes one, `shortfall` says why.
        """
        return await _files.put(self._client, name, source, ms(ttl))

    async def get_file(self, name: str, target: _files.Place) -> File:
        """Writes a file to a binary file, or to a path, which is replaced when it is complete."""
        return await _files.get(self._client, name, target)

    async def files(self, prefix: str = "") -> list[File]:
        """Returns the files whose names begin with `prefix`."""
        return list(map(File.model_validate, await self._client.ask("GET", "files", prefix=prefix)))

    async def delete_file(self, name: str) -> bool:
        """Deletes a file at every node, and returns whether there was one."""
        try:
            await self._client.ask("DELETE", f"files/{escape(name)}", repeat="never")
        except MeshError as error:
            if error.code != "not_found":
                raise
            return False
        return True

    async def publish(self, topic: str, message: Data) -> None:
        """Publishes a message on a topic.

        If the node crashes during the call, it raises `unreachable`, and the message may or may not
        have been published. A crash leaves no record of it, so a repetition could count twice.
        """
        path = f"topics/{escape(topic)}"
        await self._client.ask("POST", path, message, repeat="never", quick=True)

    async def publish_many(self, topic: str, messages: Iterable[Data]) -> None:
        """Publishes many messages in their order, much faster than one by one.

        After a failure, `details["written"]` has the positions of those that are known to be out.
        """
        if isinstance(messages, (str, bytes)):
            raise TypeError("messages is a list; `publish` takes a single one")
        await self._write_many("topics", ((topic, it) for it in messages), "never")

    def subscribe(
        self, topic: str, *, since: Duration | None = None
    ) -> AbstractAsyncContextManager[AsyncIterator[Message]]:
        """Opens the messages on a topic, or with `build/*` on all that begin with `build/`.

        They begin with those of the last `since` seconds that the node still has.
        """
        return events(self._client, Message, f"topics/{escape(topic)}", since_ms=ms(since))

    async def send(self, address: str, message: Data) -> None:
        """Sends a message to `agent@node`, to an agent or to a node, which gets it when it is there.

        If the node of `agent@node` has never seen that agent, the message waits for it, and the
        logger `knhk_mesh` gets a warning with the nearest name. The same warning is not repeated.
        A bare name that nobody has raises `not_found`.
        """
        sent = await self._client.ask("POST", f"mail/{escape(address)}", message, repeat="keyed")
        if (warning := sent.get("warning")) and warning != self._last_warning:
            self._last_warning = warning
            # A filter could turn `warnings.warn` into an exception, although the message was sent.
            logging.getLogger("knhk_mesh").warning("%s", warning)

    async def ask(self, address: str, message: Data, timeout: Duration | None = 30) -> Letter:
        """Asks a question, and returns the answer.

        The question arrives in the inbox of the receiver, which answers it with `reply`. The call
        fails at once if nobody is there to answer, and with the code `timeout` if no answer comes.
        With None, it waits for seven days.
        """
        timeout = math.inf if timeout is None else timeout
        path = f"questions/{escape(address)}"
        answer = await self._client.ask(
            "POST", path, message, repeat="never", waiting=seconds(timeout), timeout_ms=ms(timeout)
        )
        return Letter.model_validate(answer)

    async def reply(self, letter: Letter, message: Data) -> bool:
        """Answers a question. If the letter is no question, its sender gets a message.

        Returns False and logs a warning if the asker has stopped waiting. That is no error, because
        one impatient asker must not end a loop that answers all others.
        """
        if not letter.is_question:
            await self.send(letter.reply_to, message)
            return True
        try:
            await self._client.ask("POST", f"answers/{escape(letter.id)}", message, repeat="never")
        except MeshError as error:
            if error.code != "too_late":
                raise
            logging.getLogger("knhk_mesh").warning("an answer was not sent: %s", error.message)
            return False
        return True

    @asynccontextmanager
    async def inbox(self, *, wait: Duration = math.inf) -> AsyncIterator[AsyncIterator[Letter]]:
        """Opens the unread messages, which end when none has come for `wait` seconds.

        A message is removed when the next one is asked for, or when the block ends without an
        exception. So a program that fails gets it again. If several programs read one inbox, each
        message goes to one of them.
        """
        with closing(Inbox(self._client, seconds(wait))) as letters:
            yield letters
            await letters.remove_read()

    def claim(
        self,
        name: str,
        *,
        ttl: Duration = 30,
        wait: Duration = 0,
        lock: bool = False,
        done_for: Duration | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Holds a claim during a block, and marks it as done at its end, for 30 days or `done_for`.

        After an exception, or with `lock`, the claim is freed instead. If the program dies, it is
        free after `ttl` seconds. Raises `Done` if it is done, and `Taken` if somebody else still
        holds it after `wait` seconds.

        If the claim cannot be renewed, the block raises `Lost`. An `async with` block is cancelled
        for that. A `with` block cannot be, so it should call `Claim.check` between its steps.
        """
        return Claim(self._client, name, seconds(ttl), ms(done_for))._hold(seconds(wait), lock)

    async def reopen(self, name: str) -> bool:
        """Frees a claim that is done. Returns False if it was free already."""
        return bool((await insist(self._client, "DELETE", f"claims/{escape(name)}"))["reopened"])

    def reserve(
        self, *paths: str | Path, project: str | None = None, ttl: Duration = 30, wait: Duration = 0
    ) -> AbstractAsyncContextManager[Claim]:
        """Holds files or folders of the current project during a block, all of them or none.

        Raises `Taken` if one overlaps a path of somebody else, and otherwise acts as `claim`.
        """
        return Reservation(self._client, paths, project, seconds(ttl))._hold(seconds(wait), True)

    async def add_task(
        self,
        queue: str,
        body: Data,
        *,
        id: str | None = None,
        after: Sequence[str] = (),
        attempts: int = 3,
        limit: Duration = 1800,
    ) -> str:
        """Adds a task, and returns its id. Adding an id again changes nothing.

        The task waits until the earlier ones in `after` are done. Each of its `attempts` may take
        `limit` seconds.
        """
        return (await add(self._client, queue, [NewTask(body, id, after, attempts, limit)]))[0]

    async def add_tasks(self, queue: str, tasks: Iterable[Data | NewTask]) -> list[str]:
        """Adds many tasks in their order, much faster than one by one, and returns their ids.

        After a failure, `details["added"]` has the ids of those that are known to be added.
        """
        if isinstance(tasks, (str, bytes)):
            raise TypeError("tasks is a list; `add_task` takes a single one")
        each = (it if isinstance(it, NewTask) else NewTask(it) for it in tasks)
        return await add(self._client, queue, each)

    def take(
        self, queue: str, *, wait: Duration = math.inf, until_empty: bool = False, ttl: Duration = 30
    ) -> AbstractAsyncContextManager[Attempt]:
        """Holds the next task during a block, and finishes it with `Attempt.result` at its end.

        An exception fails the attempt and is raised again. A cancellation gives the task back.
        Raises `Empty` if no task is ready within `wait` seconds, or with `until_empty` as soon as
        none waits or is held. `ttl` and `Lost` are as in `claim`.
        """
        return Attempt(self._client, queue, seconds(ttl), until_empty)._run(seconds(wait))

    async def task(self, queue: str, id: str) -> Task:
        """Returns one task, also with a long body or result."""
        return await whole(self._client, queue, id)

    async def tasks(self, queue: str, state: str | None = None) -> list[Task]:
        """Returns the tasks of a queue, or those in one state, in the order of their adding."""
        return await listed(self._client, queue, state)

    async def queues(self) -> list[Queue]:
        """Returns the queues."""
        return list(map(Queue.model_validate, await insist(self._client, "GET", "queues")))

    async def wait_for_tasks(self, queue: str) -> Queue:
        """Waits until no task of a queue waits or is held, and returns its counts."""
        while True:
            counts = await insist(self._client, "GET", f"queues/{escape(queue)}")
            if not counts["waiting"] + counts["held"]:
                return Queue.model_validate(counts)
            await asyncio.sleep(RETRY)

    async def retry_task(self, queue: str, id: str) -> None:
        """Gives a failed or cancelled task all its attempts again."""
        path = f"tasks/{escape(queue)}/{escape(id)}"
        await insist(self._client, "POST", path, {"action": "retry"})

    async def cancel_task(self, queue: str, id: str) -> None:
        """Cancels a task that waits or is held. Those that depend on it fail."""
        path = f"tasks/{escape(queue)}/{escape(id)}"
        await insist(self._client, "POST", path, {"action": "cancel"})

    async def clear_queue(self, queue: str) -> int:
        """Forgets the finished tasks of a queue, and returns how many they were."""
        return int((await insist(self._client, "DELETE", f"queues/{escape(queue)}"))["removed"])

    async def claims(self, prefix: str = "") -> list[ClaimInfo]:
        """Returns the claims under `prefix` that are held or done."""
        claims = await self._client.ask("GET", "claims", prefix=prefix)
        return list(map(ClaimInfo.model_validate, claims))

    async def find(
        self,
        *,
        skill: str | None = None,
        state: State | None = None,
        region: str | None = None,
        limit: int | None = None,
    ) -> Found:
        """Finds agents in the whole mesh."""
        found = await self._client.ask(
            "GET", "agents", skill=skill, state=state, region=region, limit=limit
        )
        return Found.model_validate(found)

    async def set_state(self, state: State, note: str = "") -> None:
        """Tells others what this agent does."""
        if not self._agent:
            raise MeshError("usage", "the agent has no name", "pass one to `connect`")
        await self._attach(state=state, note=note)

    async def report(self, key: str, value: float, *, weight: float = 1) -> None:
        """Sets the number that this agent contributes to `aggregate`."""
        await self._client.ask(
            "PUT", f"summaries/{escape(key)}", {"value": value, "weight": weight}
        )

    async def aggregate(self, key: str) -> Summary:
        """Returns the totals of what all agents report. A report takes three seconds to arrive."""
        return Summary.model_validate(await self._client.ask("GET", f"summaries/{escape(key)}"))

    async def status(self) -> Status:
        """Returns the state of the node."""
        return Status.model_validate(await self._client.ask("GET", "status"))

    async def _if_present(self, method: str, key: Data, body: object = None) -> Any:
        is_read = method == "GET"
        repeat: Repeat = "always" if is_read else "keyed"
        try:
            path = f"keys/{escape(key)}"
            return await self._client.ask(method, path, body, repeat=repeat, quick=is_read)
        except MeshError as error:
            if error.code != "not_found":
                raise
        return None

    async def _write_many(
        self, path: str, entries: Iterable[tuple[Data, Data]], repeat: Repeat, **query: Any
    ) -> None:
        count = 0
        for batch in _batches(entries):
            try:
                await self._client.ask("POST", path, {"entries": batch}, repeat=repeat, **query)
            except MeshError as error:
                # The node counts from the start of its request.
                details = error.details
                details["written"] = [
                    *range(count),
                    *(count + i for i in details.get("written", [])),
                ]
                if count:
                    error.help = f"{len(details['written'])} entries were written: see `written`"
                if error.code == "too_large" and len(batch) == 1:
                    details.setdefault("index", 0)
                if (index := details.get("index")) is not None:
                    details["index"] += count
                    error.message = error.message.replace(f"{index}:", f"{count + index}:", 1)
                raise
            count += len(batch)

    @property
    def _program(self) -> int | None:
        """A node of release 0.1.0 refuses this parameter."""
        return self._number if self._client.is_current else None

    async def _attach(self, *, patient: bool = True, **changes: str) -> None:
        async with self._attaching:
            # All fields are sent, because the node may have been restarted.
            description: dict[str, Any] = {**self._description, **changes}
            attached = await self._client.ask(
                "PUT", f"agents/{self._agent}", description, patient=patient, program=self._program
            )
            self.address, self._description = attached["address"], description

    async def _stay_attached(self) -> None:
        while True:
            # A node that starts again has forgotten its agents.
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._client.lost.wait(), AGENT_TTL / 3)
            self._client.lost.clear()
            try:
                await self._attach(patient=False)
            except MeshError as error:
                if error.code == "unreachable":
                    await asyncio.sleep(RETRY)
                    self._client.lost.set()

    async def _detach(self) -> None:
        with suppress(MeshError):
            path = f"agents/{self._agent}"
            await self._client.ask("DELETE", path, patient=False, program=self._program)


def _batches(entries: Iterable[tuple[Data, Data]]) -> Iterator[list[list[object]]]:
    """Splits entries into requests that a node takes."""
    batch: list[list[object]] = []
    size = 0
    for name, value in entries:
        content = value if isinstance(value, bytes) else as_text(value)
        # JSON takes up to six bytes for a character.
        most = 6 * (len(name) + len(content)) + 64
        if batch and (len(batch) == MAX_BATCH or size + most > MAX_BODY):
            yield batch
            batch, size = [], 0
        batch.append([_encode(name), _encode(content)])
        size += most
    if batch:
        yield batch


def _encode(data: Data) -> object:
    return {"base64": b64encode(data).decode()} if isinstance(data, bytes) else data
