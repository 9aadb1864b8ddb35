"""Three nodes and three NATS servers, on loopback or on three machines with slow disks or lines."""

import ctypes
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from labs.faults.machines import LOCAL, Machine, Network
from labs.harness.line import path
from labs.harness.node import Node

from . import servers

COUNT, DISK_MIB = 3, 4096
CLIENT_PORT, ROUTE_PORT = 4222, 6222


class MeshNode(NamedTuple):
    pid: int
    data_dir: Path


class NatsServer(NamedTuple):
    pid: int
    url: str
    # The network namespace in which a client reaches it without delay.
    namespace: str | None = None


Clusters = tuple[list[MeshNode], list[NatsServer]]


def start(
    binary: str, nats_server: str, sync_ms: float, round_trip_ms: float
) -> AbstractContextManager[Clusters]:
    """With a delay, the process has to run under `UNSHARE`."""
    if sync_ms or round_trip_ms:
        return _on_machines(binary, nats_server, sync_ms, round_trip_ms)
    return _on_loopback(binary, nats_server)


@contextmanager
def _on_loopback(binary: str, nats_server: str) -> Iterator[Clusters]:
    with (
        tempfile.TemporaryDirectory() as name,
        servers.nats(nats_server, Path(name), COUNT) as urls,
        servers.mesh(binary, Path(name), COUNT) as pids,
    ):
        nodes = [MeshNode(pid, Path(name, f"n{number}")) for number, pid in enumerate(pids)]
        yield nodes, [NatsServer(pid, url) for pid, url in urls.items()]


@contextmanager
def _on_machines(
    binary: str, nats_server: str, sync_ms: float, round_trip_ms: float
) -> Iterator[Clusters]:
    network = Network(LOCAL, 1, DISK_MIB)
    machines = [network.add() for _ in range(COUNT)]
    for machine in machines:
        machine.line.shape(path(round_trip_ms))
        machine.disk.slow(sync_ms)
    with ExitStack() as stack:
        nats = [_start_nats(stack, nats_server, machine, machines) for machine in machines]
        yield _start_mesh(stack, binary, machines), nats


def _start_nats(
    stack: ExitStack, binary: str, machine: Machine, machines: list[Machine]
) -> NatsServer:
    routes = {it.name: f"nats://{it.address}:{ROUTE_PORT}" for it in machines}
    folder = machine.disk.folder / machine.name
    command = servers.nats_command(
        binary, folder, CLIENT_PORT, routes[machine.name], [*routes.values()]
    )
    process = stack.enter_context(
        subprocess.Popen(
            [*machine.enter, *command], stderr=subprocess.DEVNULL, start_new_session=True
        )
    )
    stack.callback(process.kill)
    return NatsServer(process.pid, f"nats://127.0.0.1:{CLIENT_PORT}", machine.name)


def _start_mesh(stack: ExitStack, binary: str, machines: list[Machine]) -> list[MeshNode]:
    nodes: list[Node] = []
    started, command = [], ["up"]
    for machine in machines:
        folder, env = machine.disk.folder / "node", os.environ | machine.disk.env
        node = Node(binary, folder, env=env, enter=machine.enter, timeout=servers.TIMEOUT)
        stack.enter_context(node)
        answer = node.start(*command, "--name", machine.name, "--bind", f"{machine.address}:0")
        command = command if nodes else ["join", answer["invitation"]]
        nodes.append(node)
        started.append(MeshNode(node.process.pid, folder))
    servers.await_voters(nodes[0], len(nodes))
    return started


def enter_namespace(server: NatsServer) -> None:
    """Lets this thread open its further sockets on the machine of `server`."""
    if server.namespace:
        with open(f"/run/netns/{server.namespace}") as namespace:
            # `os.setns` needs Python 3.12.
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {server.namespace}")
