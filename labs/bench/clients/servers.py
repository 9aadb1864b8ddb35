"""Starts the processes that are measured. All of them listen on loopback only."""

import json
import resource
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

# How long a cluster may take to form.
PATIENCE = 60


@contextmanager
def _running(
    command: list[str], open_files: int | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    def limit() -> None:
        if open_files:
            hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, hard))

    pipe, nowhere = subprocess.PIPE, subprocess.DEVNULL
    with subprocess.Popen(command, stdout=pipe, stderr=nowhere, preexec_fn=limit) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def mesh(
    binary: str, folder: Path, count: int, open_files: int | None = None
) -> Iterator[list[int]]:
    """Runs the nodes `n0`, `n1` and so on, with data folders of these names. Yields their pids."""
    with ExitStack() as stack:
        start = ["up"]
        pids = []
        for name in (f"n{number}" for number in range(count)):
            options = ["--name", name, "--data-dir", str(folder / name), "--bind", "127.0.0.1:0"]
            command = [binary, *start, *options, "-o", "json"]
            node = stack.enter_context(_running(command, open_files))
            if not (node.stdout and (greeting := node.stdout.readline())):
                raise SystemExit(f"the node did not start: {' '.join(command)}")
            if name == "n0":
                start = ["join", json.loads(greeting)["invitation"]]
            pids.append(node.pid)
        _until_voters(binary, folder / "n0", count)
        yield pids


@contextmanager
def worker(binary: str, data_dir: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `knhk-mesh work` with these arguments."""
    command = [binary, "work", "--data-dir", str(data_dir), *words]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def _until_voters(binary: str, data_dir: Path, count: int) -> None:
    """Claims are measured with a majority of several voters, and not at the founder alone."""
    command = [binary, "leaders", "--data-dir", str(data_dir), "-o", "json"]
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        groups = json.loads(subprocess.run(command, capture_output=True).stdout or "[]")
        if groups and all(group["leader"] and len(group["voters"]) == count for group in groups):
            return
        time.sleep(0.2)
    raise SystemExit(f"the mesh did not get {count} voters")


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def nats(binary: str, folder: Path, count: int) -> Iterator[list[str]]:
    """Runs a cluster with JetStream, and yields the URLs for its clients."""
    ports = [_free_port() for _ in range(count)]
    routes = [f"nats://127.0.0.1:{_free_port()}" for _ in range(count)]
    with ExitStack() as stack:
        for number, (port, route) in enumerate(zip(ports, routes, strict=True)):
            command = [binary, "--addr", "127.0.0.1", "--port", str(port), "--name", f"s{number}"]
            command += ["--jetstream", "--store_dir", str(folder / f"s{number}")]
            command += ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)]
            stack.enter_context(_running(command))
        yield [f"nats://127.0.0.1:{port}" for port in ports]
