"""`knhk-mesh mcp` with the official client of the protocol."""

import asyncio
import json
import os
import re
import shlex
import signal
import time
from contextlib import AsyncExitStack

import pytest
from conftest import PATIENCE, ROOT
from mcp import Client, StdioServerParameters


def connect(machine, *args, mode="auto", folder="."):
    script = ["-c", 'echo $$ >mcp.pid; exec "$@"', "sh", machine.binary, "mcp", *args]
    cwd = machine.home / folder
    cwd.mkdir(exist_ok=True)
    server = StdioServerParameters(command="sh", args=script, env=machine.env, cwd=cwd)
    return Client(server, mode=mode)


async def call(client, tool, **arguments):
    result = await client.call_tool(tool, arguments)
    assert not result.is_error, result
    return json.loads(result.content[0].text)


async def until_listed(client, address, state):
    deadline = time.monotonic() + PATIENCE
    while True:
        agents = (await call(client, "agents"))["agents"]
        if any((one["address"], one["state"]) == (address, state) for one in agents):
            return
        assert time.monotonic() < deadline, agents
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_two_agents_meet_talk_and_do_ten_tasks_once(ada, bob, mode):
    tasks = [f"task/{n}" for n in range(10)]

    async def work(client, began, other_began):
        done = []
        for task in tasks:
            if (await call(client, "claim", name=task))["claimed"]:
                done.append(task)
                began.set()
                await asyncio.wait_for(other_began.wait(), PATIENCE)
                await call(client, "release", name=task, done=True)
        return done

    async def main():
        async with (
            connect(ada, "--name", "one", mode=mode) as one,
            connect(bob, "--name", "two", mode=mode) as two,
        ):
            await until_listed(one, "two@bob", "idle")
            await until_listed(two, "one@ada", "idle")
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(call(two, "inbox"), 0.3)
            waiting = asyncio.create_task(call(two, "inbox"))
            await asyncio.sleep(0.5)
            assert not waiting.done()
            await call(one, "send", to="two@bob", text="hello")
            [message] = (await waiting)["messages"]
            assert (message["from"], message["untrusted"]) == ("one@ada", {"text": "hello"})
            first, second = asyncio.Event(), asyncio.Event()
            of_one, of_two = await asyncio.gather(work(one, first, second), work(two, second, first))
            assert of_one and of_two and sorted(of_one + of_two) == tasks

    asyncio.run(main())
    assert [claim["state"] for claim in bob.json("claims")] == ["done"] * 10


def test_claims_are_renewed_and_a_paused_agent_is_told_of_its_loss(ada, bob):
    async def main():
        async with connect(ada, "--name", "one") as one, connect(bob, "--name", "two") as two:
            assert (await call(one, "claim", name="kept"))["claimed"]
            assert (await call(two, "claim", name="lost"))["claimed"]
            pid = int((bob.home / "mcp.pid").read_text())
            os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(33)
            await until_listed(one, "two@bob", "asleep")
            deadline = time.monotonic() + PATIENCE
            while not (await call(one, "claim", name="lost"))["claimed"]:
                assert time.monotonic() < deadline
                await asyncio.sleep(0.1)
            os.kill(pid, signal.SIGCONT)
            answer = await call(two, "claim", name="kept")
            assert not answer["claimed"] and answer["lost_claims"]["names"] == ["lost"]
            assert (await two.call_tool("release", {"name": "lost", "done": True})).is_error

    asyncio.run(main())


def test_a_burst_on_a_topic_is_read_in_parts_and_once(machine):
    async def main():
        async with connect(machine) as one:
            texts = [f"{n:03}" for n in range(150)]
            await asyncio.gather(*(call(one, "publish", topic="t", text=text) for text in texts))
            read = []
            while len(read) < len(texts):
                messages = (await call(one, "read", topic="t", wait_seconds=30))["messages"]
                assert messages
                read += [message["untrusted"]["text"] for message in messages]
            assert sorted(read) == texts
            assert (await call(one, "read", topic="t", wait_seconds=1))["messages"] == []

    asyncio.run(main())


def test_the_guide_shows_what_happens(machines):
    guide = (ROOT / "docs/AGENTS.md").read_text()
    steps = re.findall(r"^(\w+)[$>] (.*)\n((?:(?!\w+[$>] |```).*\n)*)", guide, re.MULTILINE)
    hosts = {"ada": machines(), "bob": machines()}

    def without_numbers(text):
        return re.sub(r"\s+", " ", re.sub(r"(?<!/)\d+", "0", text)).strip()

    agents = {}

    async def take_step(stack, who, line):
        """Returns what the step printed, and whether it can be repeated."""
        if who in agents:
            tool, arguments = line.split(" ", 1)
            result = await agents[who].call_tool(tool, json.loads(arguments))
            return result.content[0].text, result.is_error or tool == "task_list"
        if " mcp add " in line:
            args = line.split("knhk-mesh mcp")[1].split()
            client = connect(hosts[who], *args, folder="shop")
            agents[args[1]] = await stack.enter_async_context(client)
            return "", False
        args = shlex.split(line)[1:]
        return hosts[who].run(*args).stdout, args[0] in ("agents", "task")

    async def main():
        printed = ""
        async with AsyncExitStack() as stack:
            for who, line, shown in steps:
                if "knhk1..." in line:
                    line = line.replace("knhk1...", re.search(r"knhk1\S+", printed)[0])
                pattern = re.escape(without_numbers(shown)).replace(re.escape("..."), ".*")
                deadline = time.monotonic() + PATIENCE
                # What an earlier step wrote may still be on its way.
                while True:
                    printed, can_repeat = await take_step(stack, who, line)
                    if re.fullmatch(pattern, without_numbers(printed)):
                        break
                    assert can_repeat and time.monotonic() < deadline, f"{line}\n{printed}"
                    await asyncio.sleep(0.1)
        assert len(agents) == 3

    asyncio.run(main())
