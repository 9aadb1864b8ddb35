"""Runs one framework's block of the guide, in which an agent claims, waits, and does a task."""

import ast
import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path

GUIDE = Path(__file__).parents[2] / "docs/AGENTS.md"
CALLS = [
    ("claim", {"name": "job"}),
    ("task_take", {"queue": "shop"}),
    ("inbox", {"wait_seconds": 35}),
    ("task_finish", {"queue": "shop", "id": "parser", "result": "fixed"}),
    ("release", {"name": "job", "done": True}),
]


def run_block(package, model):
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    [block] = [block for block in blocks if f"from {package} import" in block]
    names = {"model": model, "prompt": "Do a task."}
    running = eval(compile(block, GUIDE, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if running:
        asyncio.run(running)
    return names


def langgraph():
    from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
    from langchain_core.messages import AIMessage

    class Model(GenericFakeChatModel):
        def bind_tools(self, tools, **options):
            return self

    steps = [AIMessage("", tool_calls=[{"name": n, "args": a, "id": n}]) for n, a in CALLS]
    result = run_block("langchain.agents", Model(messages=iter([*steps, "done"])))["result"]
    return [message.text for message in result["messages"] if message.type == "tool"]


def openai_agents():
    from agents.testing import ScriptedModel, assistant_message, function_call

    steps = [[function_call(name, arguments, call_id=name)] for name, arguments in CALLS]
    result = run_block("agents", ScriptedModel([*steps, [assistant_message("done")]]))["result"]
    return [str(item.output) for item in result.new_items if item.type == "tool_call_output_item"]


def crewai():
    from crewai import BaseLLM

    class Model(BaseLLM):
        def call(self, *arguments, **options):
            raise AssertionError("the tools are called directly")

    agent = run_block("crewai", Model(model="none"))["agent"]
    tools = {tool.original_tool_name: tool for tool in agent.get_mcp_tools(agent.mcps)}
    return [str(tools[name].run(**arguments)) for name, arguments in CALLS]


if __name__ == "__main__":
    answers = {f.__name__: f for f in (langgraph, openai_agents, crewai)}[sys.argv[1]]()
    wanted = ['"claimed":true', "fix the parser", '"messages":[]', '"done":true', '"done":true']
    assert all(part in answer for part, answer in zip(wanted, answers, strict=True)), answers
    claims = json.loads(subprocess.check_output(["knhk-mesh", "claims", "-o", "json"]))
    assert "coder@ada" in json.dumps(claims), claims
    print(f"{sys.argv[1]}: ok")
