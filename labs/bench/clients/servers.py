"""Starts the processes that are measured. All of them listen on loopback only."""

import json
import resource
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from labs.harness.node import Node
from labs.harness.waiting import require

# How many seconds a mesh may take to form, and any step of a benchmark.
START_TIMEOUT = 60
TIMEOUT = 600
NATS_SYNC = Path(__file__).with_name("nats-sync.conf")
# The seconds between the starts of two NATS servers. If they dial each other at the same moment,
# both routes can be closed as duplicates, and JetStream then finds too few peers.
NATS_START_INTERVAL = 0.3


class LoopbackNode(Node):
    """A node with the name of its data folder. It is killed when `stack` ends."""

    def __init__(self, stack: ExitStack, binary: str, folder: Path) -> None:
        super().__init__(binary, folder, timeout=TIMEOUT)
        self.folder = folder
        self.options = ["--name", folder.name, "--bind", "127.0.0.1:0"]
        stack.enter_context(self)


@contextmanager
def _running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def await_voters(founder: Node, count: int) -> None:
    """Claims are measured with a majority of several voters, and not at the founder alone."""

    def has_all_voters() -> bool:
        groups = json.loads(founder.run("leaders", "-o", "json").stdout or "[]")
        return bool(groups) and all(one["leader"] and len(one["voters"]) == count for one in groups)

    require(f"the mesh has {count} voters", has_all_voters, START_TIMEOUT)


@contextmanager
def mesh(
    binary: str, folder: Path, count: int, open_files: int | None = None
) -> Iterator[list[int]]:
    """Runs the nodes `n0`, `n1` and so on, with data folders of these names. Yields their pids."""

    def limit() -> None:
        if open_files:
            hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, hard))

    with ExitStack() as stack:
        founder, *others = (LoopbackNode(stack, binary, folder / f"n{n}") for n in range(count))
        invitation = founder.start("up", *founder.options, prepare=limit)["invitation"]
        for node in others:
            node.start("join", invitation, *node.options, prepare=limit)
        await_voters(founder, count)
        yield [node.process.pid for node in [founder, *others]]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def nats_command(
    binary: str, folder: Path, port: int, route: str, routes: list[str], syncs: bool
) -> list[str]:
    """The server has the name of its folder."""
    command = [binary, "--addr", "127.0.0.1", "--port", str(port), "--name", folder.name]
    command += ["--jetstream", "--store_dir", str(folder)]
    if syncs:
        command += ["--config", str(NATS_SYNC)]
    return [*command, "--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)]


@contextmanager
def nats(binary: str, folder: Path, count: int, syncs: bool) -> Iterator[dict[int, str]]:
    """Runs a cluster with JetStream, and yields the URL of each server by its pid."""
    ports = [free_port() for _ in range(count)]
    routes = [f"nats://127.0.0.1:{free_port()}" for _ in range(count)]
    with ExitStack() as stack:
        urls = {}
        for number, (port, route) in enumerate(zip(ports, routes, strict=True)):
            command = nats_command(binary, folder / f"s{number}", port, route, routes, syncs)
            urls[stack.enter_context(_running(command)).pid] = f"nats://127.0.0.1:{port}"
            time.sleep(NATS_START_INTERVAL)
        yield urls
