"""A chat agent that calls its model in a loop, runs tools in parallel, and asks before a refund.

    python -m knhk_mesh work turns,model,tools orchestrator:AGENTS --concurrency 8 --capture
    echo "weather Oslo and weather Rome" | knhk-mesh task run turns --key ada

docs/MODELS.md explains it. Replace `ask_model` and `run_tool` with your own.
"""

import json
from functools import cache
from typing import Any

from knhk_mesh import GiveUp, NeedsInput, current_task
from knhk_mesh.sync import Mesh, connect

Message = dict[str, Any]
MAX_ROUNDS = 10
# The history is one value, which has at most 64,000 bytes.
MAX_HISTORY_BYTES = 60_000


@cache
def node() -> Mesh:
    """The connection of this process to the node of its worker."""
    return connect()


def take_turn(text: str) -> str:
    task = current_task()
    name = f"chat/{task.key or task.id}"

    # This function starts again after each call of `subtasks`, and needs the same history each
    # time. Unlike `get`, `update` sees the last turn also if that has run on another machine.
    if task.checkpoint is None:
        task.save_checkpoint(node().update(name, lambda turns: turns or [], json=True))
    messages = [message for turn in task.checkpoint for message in turn["messages"]]
    messages.append({"role": "user", "content": text})

    for round in range(MAX_ROUNDS):
        options = {"batch": str(round), "stop_if_changed": True}
        (answer,) = task.subtasks("model", [messages], **options)
        messages.append(answer)
        if not answer["tool_calls"]:
            break
        for result in task.subtasks("tools", answer["tool_calls"], **options):
            messages.append({"role": "tool", "content": result})
    else:
        raise GiveUp(f"the model has no answer after {MAX_ROUNDS} rounds")

    own = {"id": task.id, "messages": [{"role": "user", "content": text}, answer]}
    node().update(name, lambda turns: with_turn(turns, own), json=True)
    return answer["content"]


def with_turn(turns: list[Message], turn: Message) -> list[Message]:
    """Adds `turn` to the history, and keeps the last turns that fit. A summary could stay too."""
    if len(json.dumps(turn)) > MAX_HISTORY_BYTES:
        print("this turn is too long for the history")
        return turns

    # A worker can die after its write, so a second one must not add the turn again.
    turns = [it for it in turns if it["id"] != turn["id"]] + [turn]
    while len(turns) > 1 and len(json.dumps(turns)) > MAX_HISTORY_BYTES:
        del turns[0]
    return turns


def run_tool(call: dict[str, str]) -> str:
    task = current_task()
    if call["name"] != "refund":
        return f"it is sunny in {call['argument']}"

    if not task.replies:
        raise NeedsInput(f"Refund order {call['argument']}, for {task.parent}?")
    if task.replies[-1].text != "yes":
        return "the refund was declined"
    print("paid: refund", call["argument"])
    return f"order {call['argument']} is refunded"


def ask_model(messages: list[Message]) -> Message:
    """A mock model. It turns `weather Oslo and refund 7` into calls, and then joins the results."""
    print("paid: model")
    question = max(at for at, message in enumerate(messages) if message["role"] == "user")
    results = [it["content"] for it in messages[question:] if it["role"] == "tool"]
    if results:
        return {"role": "assistant", "content": "; ".join(results), "tool_calls": []}

    wishes = [part.partition(" ") for part in messages[question]["content"].split(" and ")]
    calls = [{"name": name, "argument": argument} for name, _, argument in wishes]
    return {"role": "assistant", "content": "", "tool_calls": calls}


AGENTS = {"turns": take_turn, "model": ask_model, "tools": run_tool}
