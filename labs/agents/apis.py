"""The requests and responses of the providers: Anthropic, OpenAI and Google."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from typing import Literal

from .plays import Call, Json

Entry = tuple[Literal["prompt", "result"], str]
# The ids of the calls by which Claude Code loads a tool. A play does not see their results.
SEARCH = "toolu_search"


def text_of(content: str | list[Json] | None) -> str:
    if isinstance(content, str):
        return content
    return "\n".join(part.get("text", "") for part in content or [])


def tools_of(request: Json) -> list[Json]:
    in_input = [tool for item in request.get("input", []) for tool in item.get("tools", [])]
    return request.get("tools") or in_input


def history_of_gemini(content: Json) -> Iterator[Entry]:
    for part in content["parts"]:
        if "functionResponse" in part:
            response = part["functionResponse"]["response"]
            yield "result", response.get("output") or response.get("error", "")
        elif "text" in part and content["role"] == "user":
            yield "prompt", part["text"]


def history(request: Json) -> Iterator[Entry]:
    """The prompts and the results of tools in a request, in their order."""
    for item in request.get("messages") or request.get("contents") or request["input"]:
        if "parts" in item:
            yield from history_of_gemini(item)
        elif item.get("type", "").endswith("call_output"):
            yield "result", text_of(item["output"])
        elif item.get("type") == "agent_message":
            # Codex passes the task of a subagent in this form.
            for part in item["content"]:
                yield "prompt", part.get("encrypted_content", "")
        elif item.get("role") in ("user", "system"):
            content = item["content"]
            for part in [{"text": content}] if isinstance(content, str) else content:
                if "text" in part:
                    yield "prompt", part["text"]
                elif part["type"] == "tool_result" and not part["tool_use_id"].startswith(SEARCH):
                    yield "result", text_of(part.get("content"))


def tool_use(request: Json, call: Call) -> tuple[Json, Json]:
    """The block with which Claude calls a tool, and its arguments."""
    name, arguments = ("Bash", {"command": call[1]}) if call[0] == "sh" else call
    offered = [tool["name"] for tool in request["tools"]]
    prefix, in_mesh = "toolu_", f"mcp__mesh__{name}"
    was_searched = json.dumps(f"select:{in_mesh}") in json.dumps(request["messages"])
    if in_mesh in offered:
        name = in_mesh
    elif name not in offered and "ToolSearch" in offered and not was_searched:
        prefix, name, arguments = SEARCH, "ToolSearch", {"query": f"select:{in_mesh}"}
    block = {"type": "tool_use", "id": prefix + uuid.uuid4().hex, "name": name, "input": {}}
    return block, arguments


def messages(request: Json, said: str | Call) -> list[Json]:
    """The events of a response to Claude Code."""
    if isinstance(said, str):
        block, stop = {"type": "text", "text": ""}, "end_turn"
        delta = {"type": "text_delta", "text": said}
    else:
        (block, arguments), stop = tool_use(request, said), "tool_use"
        delta = {"type": "input_json_delta", "partial_json": json.dumps(arguments)}
    usage = {"input_tokens": 1, "output_tokens": 1}
    message = {"id": f"msg_{uuid.uuid4().hex}", "type": "message", "role": "assistant"}
    message |= {"model": request["model"]}
    return [
        {"type": "message_start", "message": {**message, "content": [], "usage": usage}},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": stop}, "usage": usage},
        {"type": "message_stop"},
    ]


def function_call(request: Json, call: Call) -> Json:
    """The item with which a model of OpenAI calls a tool."""
    name, arguments = ("exec_command", {"cmd": call[1]}) if call[0] == "sh" else call
    item = {"call_id": uuid.uuid4().hex}
    direct = item | {"type": "function_call", "name": name, "arguments": json.dumps(arguments)}
    for group in tools_of(request):
        if any(tool["name"] == name for tool in group.get("tools", [])):
            return direct | {"namespace": group["name"]}
    if "tools" in request:
        return direct
    # The default models of Codex call tools from JavaScript.
    code = (
        '// @exec: {"yield_time_ms": 120000}\n'
        f"const it = await (tools.mcp__mesh__{name} ?? tools.{name})({json.dumps(arguments)});\n"
        "text(it.content?.[0].text ?? it.output ?? it)"
    )
    return item | {"type": "custom_tool_call", "name": "exec", "input": code}


def responses(request: Json, said: str | Call) -> list[Json]:
    """The events of a response to Codex."""
    if isinstance(said, str):
        content = [{"type": "output_text", "text": said}]
        item: Json = {"type": "message", "role": "assistant", "content": content}
    else:
        item = function_call(request, said)
    response = {"id": uuid.uuid4().hex}
    usage = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
    return [
        {"type": "response.created", "response": response},
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {**response, "usage": usage}},
    ]


def generate_content(request: Json, said: str | Call) -> list[Json]:
    """The events of a response to Gemini CLI."""
    if isinstance(said, str):
        part: Json = {"text": said}
    else:
        name, arguments = said
        if name == "sh":
            name, arguments = "run_shell_command", {"command": arguments}
        else:
            name = f"mcp_mesh_{name}"
        # Its system prompt demands this argument for a call that depends on an earlier one.
        part = {"functionCall": {"name": name, "args": arguments | {"wait_for_previous": True}}}
    return [
        {"candidates": [{"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}]}
    ]
