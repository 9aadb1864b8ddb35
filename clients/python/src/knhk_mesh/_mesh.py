"""The client. `sync` derives its methods from these."""

import asyncio
import logging
import math
from base64 import b64encode
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NoReturn, overload

from . import _files, _logs, _node, _process, _queues, _results, _stalls
from ._attempt import Attempt
from ._claim import Claim
from ._client import MAX_BODY, UNPICKLABLE, Client, Repeat, escape, insist, ms
from ._connection import Address
from ._conversations import Conversations
from ._errors import MeshError
from ._functions import Functions
from ._inbox import Inbox, Removals, parse_letter
from ._keeper import in_thread
from ._paths import Reservation
from ._payloads import to_bytes
from ._publisher import MAX_BATCH
from ._queues import NewTask
from ._session import Session
from ._streams import events
from ._time import Duration, seconds
from ._update import CONDITION_TIMEOUT, Edit, JsonEdit, Update
from ._values import encode_plain
from .models import (
    Changes,
    ClaimInfo,
    CreatedToken,
    Data,
    File,
    FinishedTask,
    Found,
    Item,
    Letter,
    Log,
    LogChunk,
    Message,
    Queue,
    Rights,
    State,
    Status,
    Summary,
    Task,
    Token,
    Value,
    VersionedItem,
    Worker,
    as_bytes,
)

# Every agent token begins with this.
AGENT_TOKEN_PREFIX = "knhka1"


class Connecting(AbstractAsyncContextManager["Mesh"]):
    """What `connect` returns: use it with `async with`, or `await` it."""

    def __init__(self, open: Callable[[], Coroutine[Any, Any, "Mesh"]]) -> None:
        self._open = open

    def __await__(self) -> Generator[Any, None, "Mesh"]:
        return self._open().__await__()

    async def __aenter__(self) -> "Mesh":
        self._mesh = await self._open()
        return self._mesh

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._mesh._session.close(error)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            help = "write `mesh = await connect()` or `async with connect() as mesh`"
            raise AttributeError(f"the mesh is not connected, so it has no {name!r}: {help}")


def connect(
    agent: str | None = None,
    *,
    skills: Sequence[str] = (),
    start: bool = False,
    data_dir: str | Path | None = None,
    url: str | None = None,
    token: str | None = None,
    scope: Literal["mesh", "region"] = "mesh",
    reconnect: Duration | None = None,
) -> Connecting:
    """Connects to a node, and attaches `agent` until the end of the block.

    Without a block, as in a notebook, write `mesh = await connect()`, or with `knhk_mesh.sync`
    `mesh = connect()`. That lasts until `close`, or until the end of the program.

    Without `agent`, the program acts in the name of the node. The node is found as the command
    line finds it, unless `url` and `token` name it. If none runs, `start` runs `knhk-mesh up`,
    which founds a mesh the first time. That node runs until `knhk-mesh down`. A node that is a
    service is not started, and the error says how to start it.

    With an agent token, the program has the name and the rights of that token. If it has no
    rights, the program can only look, and the agent is not attached.

    If the node stops later, calls and streams wait for `reconnect` seconds until it is back. By
    default that is 30 s, and `work` waits without a limit. A write that was under way is repeated,
    and counts once.
    """
    if isinstance(skills, str):
        raise TypeError(f"skills must be a list, such as [{skills!r}]")

    async def open() -> Mesh:
        path = None if url else await in_thread(lambda: _node.find(data_dir, start))
        patience, stack = seconds(30 if reconnect is None else reconnect), ExitStack()
        socket = stack.enter_context(_node.short(path)) if path else None
        address = Address(socket, url or "http://localhost", token, _node.unusual_data_dir(path))
        client = Client(asyncio.get_running_loop(), address, patience, agent=agent, scope=scope)
        mesh = Mesh(Session(client, agent, skills, stack.close))
        mesh._session.workers_wait = reconnect is None
        try:
            _process.current.handle_signals()
            await client.connect()
            is_agent_token = (token or "").strip().startswith(AGENT_TOKEN_PREFIX)
            own = (await mesh.rights()).token if is_agent_token else None
            if own:
                mesh._session.agent = escape(own.agent)
            if own and not own.rights:
                mesh.address = f"{own.agent}@{(await mesh.status()).name}"
            elif agent is None and own is None:
                mesh.address = (await mesh.status()).name
            else:
                await mesh.set_state("idle")
        except BaseException:
            await mesh.close()
            raise
        return mesh

    return Connecting(open)


class Mesh(Functions, Conversations):
    """The mesh as one agent or node sees it, which `connect` returns.

    All methods raise `MeshError` if they fail.
    """

    address: str
    """Where others send messages for this agent or node."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._client = session.client
        self._removals = Removals(session.client)
        self._last_warning = ""

    def __reduce__(self) -> NoReturn:
        raise TypeError(UNPICKLABLE)

    async def close(self) -> None:
        """Gives back all that this connection holds, and ends it. The end of its block does too."""
        await self._session.close()

    async def get(self, key: Data) -> Value | None:
        """Returns the value of a key, or None if this node has none."""
        found = await self._if_present("GET", key)
        return Item.model_validate(found).value if found else None

    async def get_bytes(self, key: Data) -> bytes | None:
        """Returns a single value as bytes, also if it is valid UTF-8."""
        value = await self.get(key)
        return None if value is None else as_bytes(value)

    async def item(self, key: Data) -> VersionedItem | None:
        """Returns a key with its value, its author and its version, or None if this node has none."""
        try:
            found, version = await self._client.get_with_version(f"keys/{escape(key)}")
        except MeshError as error:
            if error.code != "not_found":
                raise
            return None
        return VersionedItem.model_validate({**found, "version": version or ""})

    async def items(self, prefix: str = "") -> list[Item]:
        """Returns the keys that begin with `prefix`, with their values and authors."""
        _refuse_star(prefix)
        return list(map(Item.model_validate, await self._client.ask("GET", "keys", prefix=prefix)))

    async def set(
        self,
        key: Data,
        value: object,
        *,
        ttl: Duration | None = None,
        if_version: str | None = None,
        if_absent: bool = False,
    ) -> None:
        """Sets a value, for good or for `ttl` seconds. Of two writes, the later one wins.

        Anything but a text or bytes is stored as JSON. The code is `precondition_failed` if the key
        has another version than `if_version`, or with `if_absent` has a value. Of such writes on
        one version, at most one succeeds in the mesh. They take the lock of `update`, and fail as
        that does.
        """
        header = self._precondition(if_version, if_absent)
        path, body = f"keys/{escape(key)}", encode_plain(value)
        waiting = CONDITION_TIMEOUT if header else 0
        await self._client.ask(
            "PUT", path, body, repeat="keyed", header=header, waiting=waiting, ttl_ms=ms(ttl)
        )

    def _precondition(self, if_version: str | None, if_absent: bool) -> str:
        if if_version is None and not if_absent:
            return ""
        if if_version is None:
            return "if-none-match: *"
        if if_absent or not (isinstance(if_version, str) and if_version.isalnum()):
            raise TypeError("if_version (the `version` of `item`) cannot be used with if_absent")
        return f'if-match: "{if_version}"'

    @overload
    async def update(
        self, key: Data, function: Edit, *, ttl: Duration | None = None, wait: Duration = 300
    ) -> Data: ...

    @overload
    async def update(
        self,
        key: Data,
        function: JsonEdit,
        *,
        json: bool,
        ttl: Duration | None = None,
        wait: Duration = 300,
    ) -> Any: ...  # noqa: ANN401

    async def update(
        self,
        key: Data,
        function: JsonEdit,
        *,
        json: bool = False,
        ttl: Duration | None = None,
        wait: Duration = 300,
    ) -> Any:
        """Replaces the value of a key by `function(value)`, and returns the new value.

        No edit of another `update` is lost, from whichever node. The function gets None if there is
        no value, and may be async. It runs under a lock, which needs the voters. It is called again
        if the lock is lost or a plain write arrives meanwhile.

        With `json=True`, the function gets the decoded value, and its result is encoded. Without
        it, the function gets and returns text or bytes.

        Raises `Taken` if others hold the lock for `wait` seconds, and the code `unavailable` if the
        last edit is only on a node that is offline. After `no_majority`, `timeout` or
        `unreachable`, the value may have been written.
        """
        return await Update(self._client, key, ttl, wait, json).run(function)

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

    async def delete(self, key: Data, *, if_version: str | None = None) -> bool:
        """Deletes a value of any type, and returns whether there was one. See `set`."""
        header = self._precondition(if_version, False)
        return bool(await self._if_present("DELETE", key, header=header))

    async def incr(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> None:
        """Adds to a counter. After `ttl` seconds, all that this node has added stops counting."""
        await self._change(key, {"increment": by}, ttl)

    async def add(self, key: Data, member: object, *, ttl: Duration | None = None) -> None:
        """Adds a member to a set, for good or for `ttl` seconds."""
        await self._change(key, {"add": _encode(encode_plain(member))}, ttl)

    async def _change(self, key: Data, change: dict[str, Any], ttl: Duration | None) -> None:
        path = f"keys/{escape(key)}"
        await self._client.ask("POST", path, change, repeat="keyed", ttl_ms=ms(ttl))

    async def remove(self, key: Data, member: object) -> bool:
        """Removes a member from a set, and returns whether it was there."""
        change = {"remove": _encode(encode_plain(member))}
        return bool(await self._if_present("POST", key, change))

    def watch(
        self, prefix: str = "", *, existing: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[Item]]:
        """Opens the changes of the keys under `prefix`; `existing` begins with those that exist.

        A value that is deleted or expires comes as None.
        """
        _refuse_star(prefix)
        return events(self._client, Item, "watch", prefix=prefix, existing=existing)

    async def put_file(
        self, name: str, source: _files.Place | bytes, *, ttl: Duration | None = None
    ) -> File:
        """Stores the file at a path, some bytes, or all that can be read from a binary file.

        Returns when a second lasting member has a copy. If none takes one, `shortfall` says why.
        An ephemeral node fails with `unavailable` unless one permanent member has a copy.
        """
        return await _files.put(self._client, name, source, ms(ttl))

    async def get_file(self, name: str, target: _files.Place) -> File:
        """Writes a file to a binary file, or to a path, which is replaced when it is complete."""
        return await _files.get(self._client, name, target)

    async def files(self, prefix: str = "") -> list[File]:
        """Returns the files whose names begin with `prefix`."""
        _refuse_star(prefix)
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

    async def publish(self, topic: str, message: Data, *, wait: bool = True) -> None:
        """Publishes a message on a topic.

        If the node crashes during the call, it raises `unreachable`, and the message may or may not
        have been published. A crash leaves no record of it, so a repetition could count twice.

        With `wait=False`, the message goes into a buffer, which is sent in order and in batches
        whenever the event loop runs. The call waits only while the buffer has 1,024 messages or
        1 MiB. `flush` raises what has failed, and so does the end of the connection's block.
        """
        publisher, message = self._session.publisher, encode_plain(message)
        if not wait:
            await publisher.add(to_bytes(topic), to_bytes(message))
            return
        if publisher.pending:
            await publisher.drain()
        await self._client.ask("POST", f"topics/{escape(topic)}", message, repeat="never")

    async def flush(self) -> None:
        """Waits until the node has the messages and answers that were given with `wait=False`.

        Raises the first error of a message since the last `flush`. Its `details["failed"]` is the
        number of messages that are not known to be published.
        """
        await self._session.flush()

    async def publish_many(self, topic: str, messages: Iterable[Data]) -> None:
        """Publishes many messages in their order, much faster than one by one.

        After a failure, `details["written"]` has the positions of those that are known to be out.
        """
        if isinstance(messages, (str, bytes)):
            raise TypeError("messages must be a list; `publish` takes a single one")
        await self._session.publisher.drain()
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
        message = encode_plain(message)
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
        answer: Letter = await self._client.ask(
            "POST",
            path,
            encode_plain(message),
            repeat="never",
            waiting=seconds(timeout),
            parse=parse_letter,
            timeout_ms=ms(timeout),
        )
        return answer

    async def reply(self, letter: Letter, message: Data, *, wait: bool = True) -> bool:
        """Answers a question. If the letter is no question, its sender gets a message.

        Returns False and logs a warning if the asker has stopped waiting. That is no error, because
        one impatient asker must not end a loop that answers all others.

        With `wait=False`, the answer to a question is only sent: the call returns True, and any
        failure is logged. It waits only while 256 answers or 1 MiB are unconfirmed.
        """
        message = encode_plain(message)
        if not letter.is_question:
            await self.send(letter.reply_to, message)
            return True
        if not wait:
            await self._session.answers.send(f"answers/{escape(letter.id)}", to_bytes(message))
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
    async def inbox(
        self, *, wait: Duration = math.inf, max_deliveries: int | None = None
    ) -> AsyncIterator[AsyncIterator[Letter]]:
        """Opens the unread messages, which end when none has come for `wait` seconds.

        A message is removed when the next one is asked for, or when the block ends without an
        exception. So a program that fails gets it again. If several programs read one inbox, each
        message goes to one of them.

        A message at which programs have failed `max_deliveries` times returns to its sender.

        With OpenTelemetry, the spans that the reader starts continue the trace of its message.
        """
        if max_deliveries is not None and (type(max_deliveries) is not int or max_deliveries < 1):
            raise ValueError("max_deliveries must be a whole number of at least 1, or None")
        with closing(Inbox(self._client, self._removals, seconds(wait), max_deliveries)) as letters:
            try:
                yield letters
            except Exception as error:
                if not isinstance(error, MeshError):
                    with suppress(MeshError):
                        await letters.end(has_failed=True)
                raise
            await letters.end(has_failed=False)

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
        return Claim(self._session, name, seconds(ttl), ms(done_for))._hold(seconds(wait), lock)

    async def reopen(self, name: str) -> bool:
        """Frees a claim that is done. Returns False if it was free already; its next holder then
        no longer waits for the writes of earlier ones.

        On the socket of an admin, it also frees one that a frozen or denied node holds.
        """
        answer = await insist(self._client, "DELETE", f"claims/{escape(name)}")
        if fence := answer.get("revoked_fence"):
            warning = "revoked the claim %r with the fence %d; its holder may still be working"
            logging.getLogger("knhk_mesh").warning(warning, name, fence)
        return bool(answer["reopened"])

    def reserve(
        self, *paths: str | Path, project: str | None = None, ttl: Duration = 30, wait: Duration = 0
    ) -> AbstractAsyncContextManager[Claim]:
        """Holds files or folders of the current project during a block, all of them or none.

        Raises `Taken` if one overlaps a path of somebody else, and otherwise acts as `claim`.
        Without `project`, the paths also count in the other repositories around or inside them.
        """
        return Reservation(self._session, paths, project, seconds(ttl))._hold(seconds(wait), True)

    async def add_task(
        self,
        queue: str,
        body: Data,
        *,
        id: str | None = None,
        after: Sequence[str] = (),
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        delay: Duration = 0,
        weight: int = 1,
        key: str | None = None,
    ) -> str:
        """Adds a task, and returns its id.

        The task waits for `delay` seconds, and until the earlier tasks or batches in `after` are
        done. A higher `priority` is taken first. Each of its `attempts` may take `limit` seconds,
        and takes `weight` tokens of a `throttle`. The tasks of a queue with the same `key` run one
        at a time, in the order of adding.

        Adding an id again changes nothing. If the body differs, the code is `conflict`.
        """
        task = NewTask(body, id, after, attempts, limit, priority, delay, weight, key=key)
        return await _queues.add_one(self._client, queue, task)

    async def add_tasks(
        self,
        queue: str,
        tasks: Iterable[Data | NewTask],
        *,
        batch: str | None = None,
        after: Sequence[str] = (),
        attempts: int = 3,
        limit: Duration = 1800,
        priority: int = 0,
        delay: Duration = 0,
        weight: int = 1,
        key: str | None = None,
    ) -> list[str]:
        """Adds many tasks in their order, much faster than one by one, and returns their ids.

        With `batch="x"`, the ids are `x-1`, `x-2` and so on, and `after=["x"]` waits for them all.
        The other options are those of `add_task`, and apply to each task that is no `NewTask`.

        If the queue has one of the ids with another body, the code is `conflict`, and nothing is
        added. After a failure, `details["added"]` has the ids of those that are known to be added.
        """
        if isinstance(tasks, (str, bytes)):
            raise TypeError("tasks must be a list; `add_task` takes a single one")
        if isinstance(tasks, Mapping):
            raise TypeError("tasks is a mapping: pass its .values(), or NewTask(body, id) for each")
        options = (None, after, attempts, limit, priority, delay, weight)
        each = (it if isinstance(it, NewTask) else NewTask(it, *options, key=key) for it in tasks)
        is_lazy = isinstance(tasks, Iterator) and batch is None
        named = each if batch is None else _queues.numbered(each, batch)
        return await _queues.add_many(self._client, queue, named, is_lazy)

    def take(
        self,
        queue: str | Sequence[str],
        *,
        wait: Duration = math.inf,
        until_empty: bool = False,
        ttl: Duration = 30,
        authors: Sequence[str] | None = None,
    ) -> AbstractAsyncContextManager[Attempt]:
        """Holds the next task during a block, and finishes it with `Attempt.result` at its end.

        An exception, `sys.exit` or an asyncio timeout fails the attempt, and is raised again.
        Ctrl-C, SIGTERM or a cancellation gives the task back. Raises `Empty` if no task is ready
        within `wait` seconds, or with `until_empty` as soon as none waits or is held.
        `RetryLater`, `GiveUp` and `NeedsInput` end the block, and are not raised again. Of several
        queues, the first one with a task is taken.

        If the program dies, the task is free after `ttl` seconds. The block raises `Lost` as in
        `claim`, but only if the task is cancelled, over its limit, or taken by another worker.

        With `authors`, the ids or names of nodes, it takes only tasks that one of them has signed.
        """
        attempt = Attempt(self._session, queue, seconds(ttl), until_empty, authors)
        return attempt._hold(seconds(wait), False)

    async def task(self, queue: str, id: str) -> Task:
        """Returns one task with its history, also with a long body or result."""
        return await _queues.whole(self._client, queue, id)

    async def tasks(
        self,
        queue: str,
        state: str | None = None,
        *,
        key: str | None = None,
        key_prefix: str | None = None,
    ) -> list[Task]:
        """Returns the tasks of a queue, or those in one state, in the order of their adding.

        `key` selects those of one key, and `key_prefix` those of several, sorted by their keys.
        """
        keys = _queues.key_filter(key, key_prefix)
        return await _queues.listed(self._client, queue, state, **keys)

    async def results(self, queue: str, *, batch: str | None = None) -> dict[str, Data]:
        """Returns the results of a queue or a batch by their ids, in the order of their adding.

        Raises `Incomplete`, which has the other results, if a task is not done or was forgotten.
        """
        return await _queues.results(self._client, queue, batch)

    def follow_results(
        self,
        queue: str,
        *,
        batch: str | None = None,
        as_finished: bool = False,
        after: str | None = None,
        timeout: Duration | None = None,
    ) -> AbstractAsyncContextManager[AsyncIterator[FinishedTask]]:
        """Opens the finished tasks of a queue or a batch, until none is unfinished.

        They come in the order of their adding, or else `as_finished`, also through restarts and
        elections. At its end, the stream raises `Incomplete` if tasks were forgotten unread.
        It raises `WaitTimeout` if the next one takes longer than `timeout`.
        """
        return _results.follow(self._client, queue, batch, as_finished, after, timeout)

    async def logs(self, queue: str, id: str, *, fence: int = 0) -> Log:
        """Returns the output of the last attempt, or of the one with a `fence` of `Task.history`."""
        return await _logs.read(self._client, queue, id, fence)

    def follow_logs(
        self, queue: str, id: str, *, after: str | None = None, tree: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        """Opens the output of all starts of a task, until it is finished.

        With `tree`, it has that of the subtasks too. It begins after the piece whose `cursor` is
        `after`, which may be from another node, and goes on through restarts and elections.
        """
        return _logs.follow(self._client, queue, id, after, tree)

    async def workers(self, queue: str | None = None) -> list[Worker]:
        """Returns the workers of one queue or of all, with the tasks that they hold."""
        found = await insist(self._client, "GET", "workers", queue=queue)
        return list(map(Worker.model_validate, found))

    async def queues(self) -> list[Queue]:
        """Returns the queues."""
        return list(map(Queue.model_validate, await insist(self._client, "GET", "queues")))

    async def wait_for_tasks(
        self, queue: str, *, batch: str | None = None, timeout: Duration | None = None
    ) -> Queue:
        """Waits until no task of a queue or a batch waits or is held, and returns its counts.

        Once the leaders have answered, it goes on while they are absent. If tasks vanish, it
        raises the error `not_found`, and after `timeout` it raises `WaitTimeout`.
        """
        client = self._client
        client.check_caller()
        if batch is None:
            waiting = _queues.wait(client, queue)
        else:
            waiting = _queues.wait_for_batch(client, queue, batch)
        return await _stalls.within(client, queue, timeout, waiting)

    async def retry_task(self, queue: str, id: str) -> None:
        """Gives a failed or cancelled task all its attempts again."""
        path = f"tasks/{escape(queue)}/{escape(id)}"
        await insist(self._client, "POST", path, {"action": "retry"})

    async def cancel_task(self, queue: str, id: str) -> None:
        """Cancels a task that waits or is held. Those that depend on it fail."""
        path = f"tasks/{escape(queue)}/{escape(id)}"
        await insist(self._client, "POST", path, {"action": "cancel"})

    async def clear_queue(self, queue: str) -> int:
        """Forgets the finished tasks of a queue whose jobs have ended, and returns their number."""
        return int((await insist(self._client, "DELETE", f"queues/{escape(queue)}"))["removed"])

    async def claims(self, prefix: str = "") -> list[ClaimInfo]:
        """Returns the claims under `prefix` that are held or done."""
        _refuse_star(prefix)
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
        if not self._session.agent:
            raise MeshError("usage", "the agent has no name", "pass one to `connect`")
        self.address = await self._session.attach(state=state, note=note)

    async def report(self, key: str, value: float, *, weight: float = 1) -> None:
        """Sets the number that this agent contributes to `aggregate` while it is attached."""
        await self._session.report(key, {"value": value, "weight": weight})

    async def aggregate(self, key: str) -> Summary:
        """Returns the totals of what all agents report. A report takes three seconds to arrive."""
        return Summary.model_validate(await self._client.ask("GET", f"summaries/{escape(key)}"))

    async def status(self) -> Status:
        """Returns the state of the node."""
        return Status.model_validate(await self._client.ask("GET", "status"))

    async def invite(
        self,
        *,
        allow: Sequence[str] | None = None,
        role: str | None = None,
        uses: int | None = None,
        within: Duration | None = None,
        ephemeral: bool = False,
    ) -> str:
        """Returns an invitation for `knhk-mesh join`. It is a secret, and needs the node's socket.

        With `allow`, such as `["write:ci/*"]`, or a `role`, such as `"worker:lint"`, the new
        members have only these rights. An empty `allow` makes readers.
        """
        rights = None if allow is None else [allow] if isinstance(allow, str) else list(allow)
        grant = {"allow": rights, "roles": None if role is None else [role], "uses": uses}
        options = {**grant, "within_ms": ms(within), "ephemeral": ephemeral or None}
        body = {name: value for name, value in options.items() if value is not None}
        answer = await self._client.ask("POST", "invitations", body, repeat="never")
        return str(answer["invitation"])

    async def rights(self) -> Rights:
        """Returns the agent token of this connection, and the rights of its node."""
        return Rights.model_validate(await self._client.ask("GET", "rights"))

    async def create_token(
        self,
        agent: str,
        *,
        allow: Sequence[str] = (),
        roles: Sequence[str] = (),
        ttl: Duration | None = None,
    ) -> CreatedToken:
        """Makes a token for `agent`, for good or for `ttl` seconds. This needs the node's socket.

        It has rights such as `"write:notes/*"`, and those of roles such as `"worker:lint"`. Without
        any, it can only look. Whoever can open the socket has all rights without a token.
        """
        if isinstance(allow, str) or isinstance(roles, str):
            raise TypeError("allow and roles must be lists, such as ['write:notes/*']")
        wanted = {"agent": agent, "allow": list(allow), "roles": list(roles), "ttl_ms": ms(ttl)}
        created = await self._client.ask("POST", "tokens", wanted, repeat="never")
        return CreatedToken.model_validate(created)

    async def tokens(self) -> list[Token]:
        """Returns the agent tokens of the node, without their secrets."""
        return list(map(Token.model_validate, await self._client.ask("GET", "tokens")))

    async def revoke_token(self, name: str) -> list[Token]:
        """Ends the token with this id, or all of the agent with this name, and returns them."""
        revoked = await self._client.ask("DELETE", f"tokens/{escape(name)}", repeat="never")
        return list(map(Token.model_validate, revoked))

    async def changes(
        self, by: str, *, since_ms: int | None = None, limit: int | None = None
    ) -> Changes:
        """Returns what the node `by` has done to values, files, tasks and claims.

        `since_ms` counts from 1970. `limit` keeps the newest changes (default 20,000).
        """
        path = f"changes/{escape(by)}"
        found = await self._client.ask("GET", path, since_ms=since_ms, limit=limit)
        return Changes.model_validate(found)

    async def freeze(self, node: str, *, key: str | None = None) -> bool:
        """Cuts a member off and hides what it did. Returns False if it was frozen already.

        This needs the socket of an admin or of the founder, or else `key`: the path of the
        operator's key on the node's machine.
        """
        return await self._set_frozen(node, key, frozen=True)

    async def unfreeze(self, node: str, *, key: str | None = None) -> bool:
        """Takes back `freeze`. Returns False if the member was not frozen."""
        return await self._set_frozen(node, key, frozen=False)

    async def _set_frozen(self, node: str, key: str | None, *, frozen: bool) -> bool:
        body = {"frozen": frozen, "key": key}
        answer = await self._client.ask("POST", f"freezes/{escape(node)}", body, repeat="never")
        return bool(answer["new"])

    async def _if_present(
        self, method: str, key: Data, body: object = None, header: str = ""
    ) -> Any:
        repeat: Repeat = "always" if method == "GET" else "keyed"
        try:
            path = f"keys/{escape(key)}"
            waiting = CONDITION_TIMEOUT if header else 0
            return await self._client.ask(
                method, path, body, repeat=repeat, header=header, waiting=waiting
            )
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


def _batches(entries: Iterable[tuple[Data, Data]]) -> Iterator[list[list[object]]]:
    """Splits entries into requests that a node takes."""
    batch: list[list[object]] = []
    size = 0
    for name, value in entries:
        content = encode_plain(value)
        # JSON takes up to six bytes for a character.
        most = 6 * (len(name) + len(content)) + 64
        if batch and (len(batch) == MAX_BATCH or size + most > MAX_BODY):
            yield batch
            batch, size = [], 0
        batch.append([_encode(name), _encode(content)])
        size += most
    if batch:
        yield batch


def _refuse_star(prefix: str) -> None:
    if isinstance(prefix, str) and prefix.endswith("*"):
        message = f"the prefix {prefix!r} is not a pattern, so its star would be taken literally"
        raise MeshError("usage", message, f"use {prefix.rstrip('*')!r}")


def _encode(data: Data) -> object:
    return {"base64": b64encode(data).decode()} if isinstance(data, bytes) else data
