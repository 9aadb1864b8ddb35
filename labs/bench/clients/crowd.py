"""Measures one node at which many agents wait, each with its own connection. It needs Linux."""

import argparse
import asyncio
import gc
import json
import resource
import socket
import statistics
import sys
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import knhk_mesh
from knhk_mesh._websocket import frame, handshake

from labs.harness.node import memory_mb

from . import servers

ROUNDS = 20
# The usual soft limit of open files, which the node has to raise by itself.
OPEN_FILES = 1024


def bare_connection(data_dir: Path) -> tuple[socket.socket, bytes]:
    """Opens a long connection without a client, and returns it with the node's answer."""
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(servers.TIMEOUT)
    connection.connect(str(data_dir / "control.sock"))
    connection.sendall(handshake("/v1/connection", "Host: node\r\n"))
    return connection, connection.recv(4096)


async def wait_like_an_agent(name: str, data_dir: Path, heard: asyncio.Queue[float]) -> None:
    """Notes the time when it is ready, and at each message and letter."""
    async with AsyncExitStack() as stack:
        mesh = await stack.enter_async_context(knhk_mesh.connect(name, data_dir=data_dir))
        messages = await stack.enter_async_context(mesh.subscribe("all"))
        letters = await stack.enter_async_context(mesh.inbox())

        async def read_letters() -> None:
            async for _ in letters:
                heard.put_nowait(time.perf_counter())

        stack.callback(asyncio.create_task(read_letters()).cancel)
        heard.put_nowait(time.perf_counter())
        async for _ in messages:
            heard.put_nowait(time.perf_counter())


async def measure(data_dir: Path, pid: int, agents: int) -> dict[str, object]:
    heard: asyncio.Queue[float] = asyncio.Queue()

    async def ms_until(count: int, began: float) -> float:
        async def last() -> float:
            return max([await heard.get() for _ in range(count)])

        return 1000 * (await asyncio.wait_for(last(), 60) - began)

    tasks = []
    for number in range(agents):
        tasks.append(asyncio.create_task(wait_like_an_agent(f"a{number}", data_dir, heard)))
        await ms_until(1, 0)
    print(f"{agents} agents wait", file=sys.stderr)
    # Real agents are separate programs, which do not pause to collect the garbage of thousands.
    gc.disable()
    deaf, _ = bare_connection(data_dir)
    with deaf:
        deaf.sendall(frame(b"1 GET /v1/topics/*") + frame(b"1 MORE 1000000000"))
        async with knhk_mesh.connect(data_dir=data_dir) as sender:
            # This is more than the socket of the client that never reads can hold.
            await sender.publish_many("flood", [b"f" * 50_000] * 200)
            to_all, to_one = [], []
            for _ in range(ROUNDS):
                await asyncio.sleep(0.3)
                began = time.perf_counter()
                await sender.publish("all", b"p" * 256)
                to_all.append(await ms_until(agents, began))
                began = time.perf_counter()
                await sender.send(f"a{agents - 1}@n0", b"p" * 256)
                to_one.append(await ms_until(1, began))
        figures: dict[str, object] = {
            "agents": agents,
            "publish_to_last_median_ms": round(statistics.median(to_all), 1),
            "publish_to_last_worst_ms": round(max(to_all), 1),
            "letter_median_ms": round(statistics.median(to_one), 1),
            "node_peak_mb": round(memory_mb(pid, "VmHWM")),
        }
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return figures


def fill(data_dir: Path, pid: int) -> dict[str, object]:
    """Opens connections until the node refuses one."""
    with ExitStack() as stack:
        count = 0
        while True:
            began = time.perf_counter()
            connection, answer = bare_connection(data_dir)
            stack.enter_context(connection)
            if not answer.startswith(b"HTTP/1.1 101"):
                return {
                    "connections_accepted": count,
                    "refused_after_ms": round(1000 * (time.perf_counter() - began), 1),
                    "refusal": json.loads(answer.partition(b"\r\n\r\n")[2])["error"]["message"],
                    "full_node_peak_mb": round(memory_mb(pid, "VmHWM")),
                }
            count += 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--agents", type=int, default=2000)
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if not 0 < args.agents <= hard - 2 * OPEN_FILES:
        parser.error(f"--agents is 1 to {hard - 2 * OPEN_FILES} with this hard limit of open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with (
        tempfile.TemporaryDirectory() as name,
        servers.mesh(args.binary, Path(name), 1, OPEN_FILES) as (pid,),
    ):
        data_dir = Path(name) / "n0"
        figures = asyncio.run(measure(data_dir, pid, args.agents)) | fill(data_dir, pid)
    lines = (f"{name.replace('_', ' '):<28}{figure}" for name, figure in figures.items())
    print(json.dumps(figures) if args.output == "json" else "\n".join(lines))


if __name__ == "__main__":
    main()
