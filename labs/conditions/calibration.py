"""Checks the lines and disks of the lab with plain UDP and `fsync`, without a node."""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from labs.faults.history import now
from labs.faults.machines import Machine
from labs.harness.line import CLEAR, path

from .lab import Lab

# With the headers of IP and UDP, a packet has 10,000 bits.
PAYLOAD = bytes(1250 - 28)
TIMED_SYNC = """
import os, sys, time
file, began = os.open(sys.argv[1], os.O_RDONLY), time.monotonic()
os.fsync(file)
print(time.monotonic() - began)
"""


def calibration(lab: Lab) -> None:
    """The lines and disks of the lab are as slow as they are told to be."""
    machines = [lab.machine(), lab.machine()]
    sender, receiver = map(_socket_on, machines)
    sender.connect(receiver.getsockname())
    receiver.settimeout(1)

    def expect(name: str, value: float, wanted: float, tolerance: float) -> None:
        lab.figure(name, value)
        if abs(value - wanted) > tolerance:
            lab.outcome.violate(name, f"{value:g} instead of {wanted:g}")

    def arrivals(count: int, pause: float = 0) -> list[float]:
        """Sends so many packets, and returns the times from the start until each arrives."""

        def receive() -> list[float]:
            times: list[float] = []
            try:
                while receiver.recv(2000):
                    times.append(now() - began)
            except TimeoutError:
                pass
            return times

        began = now()
        with ThreadPoolExecutor(1) as pool:
            received = pool.submit(receive)
            for _ in range(count):
                sender.send(PAYLOAD)
                if pause:
                    time.sleep(pause)
        return received.result()

    for machine in machines:
        machine.line.shape(path(round_trip_ms=300, loss=0.02))
    expect("round_trip_ms", 2000 * min(took for _ in range(4) for took in arrivals(1)), 300, 15)
    times = arrivals(5000, 0.0005)
    expect("loss_percent", 100 - len(times) / 50, 2, 0.8)
    machines[0].line.shape(path(up_mbit=10, buffer_ms=2000))
    machines[1].line.shape(CLEAR)
    times = arrivals(3000)
    expect("uplink_mbit", len(times) / 100 / times[-1], 10, 0.5)
    expect("buffer_s", times[-1], 2, 0.3)
    expect("counted_bytes", machines[0].line.traffic().sent_bytes, 8004 * 1250, 0)
    machines[0].line.shape(path(up_mbit=10, buffer_ms=500))
    machines[0].line.fill_buffer()
    expect("filled_buffer_s", arrivals(1)[0], 0.5, 0.1)

    disk = machines[0].disk

    def sync() -> float:
        line = [sys.executable, "-c", TIMED_SYNC, str(disk.folder)]
        return float(subprocess.check_output(line, env=os.environ | disk.env))

    disk.slow(20)
    expect("sync_ms", 1000 * sync(), 25, 5)
    began = now()
    disk.stall(1)
    sync()
    expect("stall_s", now() - began, 1.1, 0.1)
    expect("counted_syncs", disk.syncs, 2, 0)


def _socket_on(machine: Machine) -> socket.socket:
    def bind() -> socket.socket:
        with open(f"/run/netns/{machine.name}") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0):
                raise RuntimeError(f"cannot enter {machine.name}")
        bound = socket.socket(type=socket.SOCK_DGRAM)
        bound.bind((machine.address, 0))
        return bound

    # Only that thread changes its namespace.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(bind).result()
