"""Three clients of the official MCP SDK follow docs/AGENTS.md. This case needs the packages `mcp`
and `playwright`, which `make agents-lab` installs."""

from __future__ import annotations

import asyncio
import importlib
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import AsyncExitStack
from typing import Any

from .lab import Lab, case
from .machine import Machine

QUEUE = "squares"
TASKS = 200
# How long an agent thinks about a task.
THINKING = 0.15


class Agent:
    def __init__(self, client: Any) -> None:  # noqa: ANN401
        self.client = client
        self.calls = 0

    async def call(self, tool: str, **arguments: object) -> dict[str, Any]:
        self.calls += 1
        result = await self.client.call_tool(tool, arguments)
        if result.is_error:
            raise RuntimeError(f"{tool}: {result.content[0].text}")
        return dict(result.structured_content)

    async def work(self) -> None:
        while not (taken := await self.call("task_take", queue=QUEUE)).get("empty"):
            if task := taken["task"]:
                await asyncio.sleep(THINKING)
                number = int(task["untrusted"]["text"].split()[-1])
                ending = {"result": str(number**2)}
                if number % 50 == 7 and task["attempt"] == 1:
                    ending = {"error": "the model was overloaded"}
                await self.call("task_finish", queue=QUEUE, id=task["id"], **ending)


async def _connect(stack: AsyncExitStack, machine: Machine, name: str) -> Agent:
    mcp = importlib.import_module("mcp")
    program, *words = [*machine.enter, str(machine.binary), "mcp", "--name", name]
    server = mcp.StdioServerParameters(
        command=program, args=words, env=machine.variables, cwd=machine.home
    )
    return Agent(await stack.enter_async_context(mcp.Client(server)))


async def _divide(lab: Lab) -> int:
    """Returns the number of all calls."""
    # The browser needs some seconds, and then waits until a quarter of the tasks is done.
    words = [lab.home.read("page")["url"], str(lab.logs / "page.png")]
    line = [*lab.home.enter, sys.executable, "-B", "-m", "labs.networks.agents", *words]
    browser_process = subprocess.Popen(
        line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert browser_process.stdout
    first = browser_process.stdout.readline()
    async with AsyncExitStack() as stack:
        names = zip(lab.machines, ["lead", "coder", "tester"], strict=True)
        agents = [await _connect(stack, machine, name) for machine, name in names]
        tasks = [
            {"id": f"n{n}", "text": f"square {n}", "after": [f"n{n - 5}"] * (n % 10 == 9)}
            for n in range(TASKS)
        ]
        await agents[0].call("task_add", queue=QUEUE, tasks=tasks)
        await asyncio.gather(*(agent.work() for agent in agents))
        await agents[0].call("task_list", queue=QUEUE)
    said = first + browser_process.stdout.read()
    lab.note("page", "home", said if browser_process.wait() else None)
    return sum(agent.calls for agent in agents)


@case
def agents(lab: Lab) -> None:
    """MCP clients on a public machine and behind two routers do 200 tasks; see page.png."""
    lab.public(lab.vm)
    lab.behind_routers()
    lab.vm.options = ["--always-on"]
    lab.start()
    calls = asyncio.run(_divide(lab))
    tasks = lab.office.read("task", "list", QUEUE)
    right = sum(task["result"] == str(int(task["id"][1:]) ** 2) for task in tasks)
    lab.note("results", "all", None if right == TASKS else f"{right} of {TASKS} are right")
    shares = Counter(task["holder"] for task in tasks)
    lab.note("shares", "all", None if len(shares) == 3 else f"only {dict(shares)} have worked")
    lab.note(f"calls({calls})", "all", None if calls <= 3 * TASKS else "more than three a task")


def _screenshot(url: str, file: str) -> None:
    with importlib.import_module("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1400, "height": 900})
        page.goto(url)
        page.wait_for_selector("#queues .steps")
        print("ready", flush=True)
        bar = page.locator("#queues [role=progressbar]")
        while int(bar.get_attribute("aria-valuenow", timeout=60_000)) < TASKS // 4:
            page.wait_for_timeout(100)
        page.wait_for_selector("#running td .held")
        page.screenshot(path=file, full_page=True)


if __name__ == "__main__":
    _screenshot(*sys.argv[1:])
