"""What the scripted model does. A prompt chooses a play with `PLAY name json`.

A play yields calls of tools, is sent the text of each result, and returns the last words of the
turn. The tools of the mesh have no prefix, and `sh` is the shell of the client.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]
Call = tuple[str, Any]


@dataclass
class Refusal:
    """An error of the provider."""

    status: int
    body: Json
    headers: dict[str, str] = field(default_factory=dict)


Play = Generator[Call | Refusal, str, str]

NO_CREDIT = {"type": "invalid_request_error", "message": "Your credit balance is too low"}


def object_in(result: str) -> Json:
    """The first JSON object in a result, to which a client may have added text."""
    try:
        found: Json = json.JSONDecoder().raw_decode(result, result.index("{"))[0]
    except ValueError:
        return {}
    return found


def calls(steps: list[Call]) -> Play:
    """`PLAY calls [["whoami", {}], ["sh", "ls"]]` makes these calls, and lists their results."""
    lines = []
    for tool, arguments in steps:
        result = yield tool, arguments
        lines.append(f"{tool} -> {result}")
    return "\n".join(lines)


def mail(_: None) -> Play:
    """Answers each message. The text `slow` makes the turn long, and `refused` makes it fail."""
    result = yield "inbox", {"wait_seconds": 0}
    for message in object_in(result).get("messages", []):
        text = message["untrusted"]["text"]
        if text == "slow":
            yield "inbox", {"wait_seconds": 50}
        elif text == "refused":
            yield Refusal(400, {"type": "error", "error": NO_CREDIT})
        else:
            yield "send", {"to": message["from"], "text": f"got {text}"}
    return f"inbox -> {result}"


def worker(queue: str) -> Play:
    """`PLAY worker "shop"` takes and finishes tasks until the queue is empty."""
    advised: Json = {}
    while True:
        result = yield "task_take", {"queue": queue, **advised}
        answer = object_in(result)
        if seconds := re.search(r"wait_seconds (\d+)", answer.get("help", "")):
            advised = {"wait_seconds": int(seconds[1])}
        if task := answer.get("task"):
            yield "reserve", {"paths": [f"src/{task['id']}.rs"]}
            yield "task_finish", {"queue": queue, "id": task["id"], "result": "fixed"}
            yield "reserve", {"paths": []}
        elif answer.get("empty") is not False:
            return f"task_take -> {result}"


def edit(name: str) -> Play:
    """`PLAY edit "t1"` writes src/t1.rs with the shell, and does not commit it."""
    result = yield "sh", f"sleep 1; echo fixed > src/{name}.rs"
    return f"wrote src/{name}.rs: {result}"


def setback(kind: str) -> Play:
    """`PLAY setback "check"` makes one edit, and then meets a failed `check`, a time `limit`, a
    `question` or a `review`. If it finds that edit, it makes a second one instead."""
    found = yield "sh", "cat deps/copied deps/installed vendor/lib/lib.rs src/job.rs"
    if not all(word in found for word in ("from the clone", "from the setup", "a library")):
        return f"the worktree is not ready: {found}"
    if "first edit" in found:
        yield "sh", "echo second edit >>src/job.rs; test ! -e broken || rm broken"
        return "finished"
    yield "sh", f"echo first edit for {kind} >>src/job.rs"
    if kind == "check":
        yield "sh", "touch broken"
    elif kind == "question":
        yield "sh", "echo 'With tax?' >MESH_QUESTION.md"
    while kind == "limit":
        yield "sh", "sleep 1; echo thinking"
    return "begun"


def crash(_: None) -> Play:
    """`PLAY crash` causes an error of the server."""
    yield Refusal(500, {"type": "error", "error": {"type": "api_error", "message": "crash"}})
    return ""


PLAYS: dict[str, Callable[[Any], Play]] = {
    "calls": calls,
    "mail": mail,
    "worker": worker,
    "edit": edit,
    "setback": setback,
    "crash": crash,
}
