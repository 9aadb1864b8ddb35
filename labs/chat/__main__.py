"""Runs the example's chat service on three nodes, through a kill, a deploy and an election.

Two front ends serve conversations of several tenants, whose users reconnect in each stream.
Afterwards, one user stops a turn, and one tenant is deleted in the middle of a turn.
"""

import argparse
import ast
import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import httpx
from knhk_mesh import Mesh, MeshError, connect

from labs.bench.clients.servers import LoopbackNode, await_voters, free_port
from labs.harness.node import environment_in
from labs.harness.waiting import Failed

from .browser import QUESTION, Browser, Turn
from .model import ENDLESS, Model, Stage

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "clients/python/examples"
MAX_GLUE = 40
TOOLS = ["search", "pay", "search", "search"]
# The first is deleted. Its name begins that of the second.
TENANTS = ["acme", "acme2", "bolt", "core"]
TIMEOUT = 600


def code_lines(name: str) -> int:
    """All lines of an example, also imports, but not empty ones, comments and docstrings."""
    text = (EXAMPLES / name).read_text()
    lines = dict(enumerate(text.splitlines(), 1))
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            for number in range(node.lineno, (node.end_lineno or 0) + 1):
                del lines[number]
    return sum(1 for line in lines.values() if line.strip() and not line.strip().startswith("#"))


def check(condition: object, fault: str) -> None:
    if not condition:
        raise Failed(fault)


async def until(what: str, condition: Callable[[], object]) -> None:
    end = time.monotonic() + TIMEOUT
    while not condition():
        check(time.monotonic() < end, f"not within {TIMEOUT} s: {what}")
        await asyncio.sleep(0.02)


class Lab:
    """The processes. Only a worker runs at the leader, so that the front ends outlive it."""

    def __init__(self, stack: ExitStack, binary: str, folder: Path) -> None:
        self.stack, self.folder = stack, folder
        self.model = stack.enter_context(Model())
        threading.Thread(target=self.model.serve_forever, daemon=True).start()
        stack.callback(self.model.shutdown)

        nodes = [LoopbackNode(stack, binary, folder / f"n{number}") for number in range(3)]
        for node in nodes:
            node.log = node.folder.with_suffix(".log")
        invitation = nodes[0].start("up", *nodes[0].options)["invitation"]
        for node in nodes[1:]:
            node.start("join", invitation, *node.options)
        await_voters(nodes[0], 3)
        leader = nodes[0].json("leaders")[0]["leader"]
        (self.leader,) = [node for node in nodes if node.folder.name == leader]
        self.others = [node for node in nodes if node is not self.leader]

        shutil.copytree(EXAMPLES, folder / "app")
        shutil.copy(Path(__file__).with_name("worker.py"), folder / "app")
        self.ports = [free_port() for _ in self.others]
        for node, port in zip(self.others, self.ports, strict=True):
            self.start(node, f"uvicorn chat_service:app --port {port} --no-access-log")
        self.workers = [self.start_worker(node) for node in [*self.others, self.leader]]

    def start(self, node: LoopbackNode, module: str) -> subprocess.Popen[bytes]:
        env = environment_in(self.folder) | {
            "PYTHONPATH": str(ROOT / "clients/python/src"),
            "KNHK_MESH_DATA_DIR": str(node.folder),
            "CHAT_MODEL": "openai-chat:mock",
            "OPENAI_BASE_URL": f"http://127.0.0.1:{self.model.server_port}/v1",
            "OPENAI_API_KEY": "none",
        }
        with open(self.folder / "log", "ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-B", "-m", *module.split()],
                env=env,
                cwd=self.folder / "app",
                stdout=log,
                stderr=log,
                process_group=0,
            )
        self.stack.enter_context(process)
        self.stack.callback(kill, process)
        return process

    def start_worker(self, node: LoopbackNode) -> subprocess.Popen[bytes]:
        return self.start(node, "knhk_mesh work turns worker:take_turn --concurrency 40 --drain 1s")

    async def await_start(self, mesh: Mesh, http: httpx.AsyncClient) -> None:
        while len(await mesh.workers("turns")) < len(self.workers):
            await asyncio.sleep(0.2)
        for port in self.ports:
            while True:
                try:
                    await http.get(f"http://127.0.0.1:{port}/openapi.json")
                    break
                except httpx.ConnectError:
                    await asyncio.sleep(0.2)

    def kill_worker(self) -> None:
        kill(self.workers[0])
        self.start_worker(self.others[0])

    def deploy(self) -> None:
        """The new code has another prompt, so its requests to the model differ."""
        agent = self.folder / "app/chat.py"
        code = agent.read_text()
        check('name="chat",' in code, "the deploy finds no place for its prompt")
        agent.write_text(code.replace('name="chat",', 'name="chat", instructions="Be brief.",'))
        self.start_worker(self.others[1])
        self.workers[1].terminate()

    def kill_leader(self) -> None:
        leader = self.others[0].json("leaders")[0]["leader"]
        check(leader == self.leader.folder.name, f"{leader} has become the leader without a fault")
        self.leader.stop(signal.SIGKILL)
        kill(self.workers[2])


def kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)


async def converse(browser: Browser, number: int) -> None:
    chat = f"{TENANTS[number % len(TENANTS)]}/{number}"
    # The conversations spread out, so that each fault meets turns at each stage.
    await asyncio.sleep(number % 20 / 5)
    for at, tool in enumerate(TOOLS):
        turn = await browser.say(chat, tool, f"{chat}/{at}")
        await browser.read(turn)
        check(turn.state == "done", f"the turn {turn.name} is {turn.state}")


async def cause_faults(lab: Lab, conversations: int) -> None:
    calls = len(Stage) * len(TOOLS) * conversations
    for number, fault in enumerate([lab.kill_worker, lab.deploy, lab.kill_leader], 1):
        await until("the conversations go on", partial(lab.model.has_calls, number * calls // 4))
        await asyncio.to_thread(fault)


async def check_turn(lab: Lab, mesh: Mesh, turn: Turn) -> int:
    """Checks the steps and the stream of a turn, and returns how many calls were interrupted."""
    steps = [step for step in await mesh.steps("turns", turn.id) if step.kind == "step"]
    check(len(steps) == len(Stage), f"{turn.name} has the steps {[it.name for it in steps]}")
    calls = [call for call in lab.model.calls if call.turn == turn.name]
    last_calls = {call.stage: call for call in calls}

    # Each call has its own tokens. So if a step has those of the last call, none came after it.
    for stage, step in zip(Stage, steps, strict=True):
        token = f":{last_calls[stage].number}:0"
        check(token in str(step.result), f"{turn.name}: {step.name} ran again after its commit")

    first, second = last_calls[Stage.PLAN], last_calls[Stage.ANSWER]
    questions = int(turn.name.rpartition("/")[2]) + 1
    check(second.tokens[-1] == f"questions={questions}", f"{turn.name} has a wrong history")
    answer = (await mesh.future("turns", turn.id))["answer"]
    check(answer == "".join(second.tokens), f"{turn.name} has the answer {answer!r}")

    last, whole = turn.starts[-1], "".join(first.tokens + second.tokens)
    is_whole = QUESTION.sub("", last.text) == whole
    check(is_whole or last.has_gap, f"{turn.name} has streamed {last.text!r}, not {whole!r}")
    return len(calls) - len(Stage)


async def begin_endless_turn(lab: Lab, browser: Browser, chat: str) -> tuple[Turn, int]:
    turn = await browser.say(chat, ENDLESS, f"{chat}/endless")
    while not turn.starts[-1].text:
        await browser.read_part(turn, 1)
    return turn, [call.number for call in lab.model.calls if call.turn == turn.name][-1]


async def check_stop(lab: Lab, browser: Browser) -> float:
    """Returns the seconds until the model's connection is closed."""
    chat = f"{TENANTS[1]}/1"
    turn, call = await begin_endless_turn(lab, browser, chat)
    began = time.monotonic()
    check((await browser.ask("POST", f"{chat}/stop")).json() == 1, "stop has found no turn")
    await until("the model stops", lambda: call not in lab.model.open_calls)
    seconds = time.monotonic() - began
    await browser.read(turn)
    check(turn.state == "cancelled", f"the stopped turn is {turn.state}")

    turn = await browser.say(chat, "search", f"{chat}/after")
    await browser.read(turn)
    ending = f"questions={len(TOOLS) + 1}"
    check(turn.starts[-1].text.endswith(ending), "the history is wrong after a stop")
    return seconds


async def check_deletion(lab: Lab, browser: Browser) -> None:
    tenant, neighbour = TENANTS[:2]
    _, call = await begin_endless_turn(lab, browser, f"{tenant}/0")
    gone = [turn for turn in browser.turns if turn.chat.startswith(f"{tenant}/")]
    foreign = await browser.ask("GET", f"{neighbour}/0/{gone[0].id}")
    check(foreign.status_code == 404, "a tenant can read the turn of another")

    count = (await browser.ask("DELETE", tenant)).json()
    check(count == len(gone), f"{count} of {len(gone)} turns are deleted")
    for turn in gone:
        response = await browser.ask("GET", f"{turn.chat}/{turn.id}")
        check(response.status_code == 404, f"the service still has {turn.name}")
    await until("the model stops", lambda: call not in lab.model.open_calls)

    # The old leader returns with its copy of the tenant.
    await asyncio.to_thread(lab.leader.start, "up", *lab.leader.options)
    for node in [*lab.others, lab.leader]:
        async with connect(data_dir=node.folder) as mesh:
            left = {task.id for task in await mesh.tasks("turns")}
            kept = {turn.id for turn in browser.turns} - {turn.id for turn in gone}
            check(left == kept, f"{node.folder.name} lists the wrong turns: {left ^ kept}")
            for turn in gone:
                await check_unreadable(mesh, turn)

    turn = await browser.say(f"{tenant}/0", "search", f"{tenant}/0/anew")
    await browser.read(turn)
    check(turn.starts[-1].text.endswith("questions=1"), "a deleted chat still has its history")


async def check_unreadable(mesh: Mesh, turn: Turn) -> None:
    async def follow(queue: str, id: str) -> None:
        async with mesh.follow_logs(queue, id) as chunks:
            await anext(chunks)

    for read in mesh.task, mesh.steps, mesh.logs, follow:
        try:
            await read("turns", turn.id)
        except MeshError as error:
            check(error.code == "not_found", f"{read.__name__} of {turn.name}: {error}")
        else:
            raise Failed(f"`{read.__name__}` still reads {turn.name}")


async def run(lab: Lab, conversations: int) -> dict[str, object]:
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with (
        httpx.AsyncClient(trust_env=False, timeout=TIMEOUT, limits=limits) as http,
        connect(data_dir=lab.others[0].folder) as mesh,
    ):
        await lab.await_start(mesh, http)
        browser = Browser(http, [f"http://127.0.0.1:{port}" for port in lab.ports])
        users = [converse(browser, number) for number in range(conversations)]
        began = time.monotonic()
        await asyncio.gather(cause_faults(lab, conversations), *users)
        seconds = time.monotonic() - began

        turns = list(browser.turns)
        interrupted = sum([await check_turn(lab, mesh, turn) for turn in turns])
        check(interrupted, "no fault has met a call")
        stop_seconds = await check_stop(lab, browser)
        await check_deletion(lab, browser)

    return {
        "turns": len(turns),
        "seconds": round(seconds),
        "interrupted_calls": interrupted,
        "reconnects": browser.reconnects,
        "gaps": sum(start.has_gap for turn in turns for start in turn.starts),
        "gaps_in_last_starts": sum(turn.starts[-1].has_gap for turn in turns),
        "stop_seconds": round(stop_seconds, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="labs.chat", description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="knhk-mesh")
    parser.add_argument("--conversations", type=int, default=100, help="at least 8 (100)")
    args = parser.parse_args()
    if args.conversations < 8:
        parser.error("with fewer than 8 conversations, the faults would meet no turn")

    lines = {name: code_lines(name) for name in ["chat_service.py", "chat.py", "durability.py"]}
    check(lines["chat_service.py"] <= MAX_GLUE, f"the service has too many lines: {lines}")
    folder = Path(tempfile.mkdtemp(prefix="chat"))
    print(f"after a failure, {folder} has the logs", file=sys.stderr)
    with ExitStack() as stack:
        lab = Lab(stack, args.binary, folder)
        figures = asyncio.run(asyncio.wait_for(run(lab, args.conversations), TIMEOUT))
    shutil.rmtree(folder)
    print(json.dumps({"lines": lines, **figures}))


if __name__ == "__main__":
    main()
