"""Three nodes and three NATS servers, on loopback or on three machines with slow disks or lines."""

import ctypes
import os
import subprocess
import tempfile
import time
from contextlib import ExitStack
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


def add_machines(sync_ms: float, round_trip_ms: float) -> list[Machine]:
    """The process has to run under `UNSHARE`."""
    network = Network(LOCAL, 1, DISK_MIB)
    machines = [network.add() for _ in range(COUNT)]
    for machine in machines:
        machine.line.shape(path(round_trip_ms))
        machine.disk.slow(sync_ms)
    return machines


def start_mesh(stack: ExitStack, binary: str, machines: list[Machine]) -> list[MeshNode]:
    """The nodes run until `stack` ends. Without machines, they are on loopback."""
    if machines:
        return _mesh_on_machines(stack, binary, machines)
    folder = _new_folder(stack)
    pids = stack.enter_context(servers.mesh(binary, folder, COUNT))
    return [MeshNode(pid, folder / f"n{number}") for number, pid in enumerate(pids)]


def start_nats(
    stack: ExitStack, binary: str, machines: list[Machine], syncs: bool
) -> list[NatsServer]:
    """The servers run until `stack` ends. Without machines, they are on loopback."""
    if machines:
        return [_nats_on_machine(stack, binary, machine, machines, syncs) for machine in machines]
    urls = stack.enter_context(servers.nats(binary, _new_folder(stack), COUNT, syncs))
    return [NatsServer(pid, url) for pid, url in urls.items()]


def _new_folder(stack: ExitStack, parent: Path | None = None) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent)))


def _nats_on_machine(
    stack: ExitStack, binary: str, machine: Machine, machines: list[Machine], syncs: bool
) -> NatsServer:
    routes = {it.name: f"nats://{it.address}:{ROUTE_PORT}" for it in machines}
    folder = _new_folder(stack, machine.disk.folder) / machine.name
    command = servers.nats_command(
        binary, folder, CLIENT_PORT, routes[machine.name], [*routes.values()], syncs
    )
    process = stack.enter_context(
        subprocess.Popen(
            [*machine.enter, *command], stderr=subprocess.DEVNULL, start_new_session=True
        )
    )
    stack.callback(process.kill)
    time.sleep(servers.NATS_START_INTERVAL)
    return NatsServer(process.pid, f"nats://127.0.0.1:{CLIENT_PORT}", machine.name)


def _mesh_on_machines(stack: ExitStack, binary: str, machines: list[Machine]) -> list[MeshNode]:
    nodes: list[Node] = []
    started, command = [], ["up"]
    for machine in machines:
        folder, env = _new_folder(stack, machine.disk.folder), os.environ | machine.disk.env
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
