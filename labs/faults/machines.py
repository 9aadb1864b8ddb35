"""Machines with a line, a disk and a clock of their own, and the network between them.

This changes the mounts and the network of its process, which has to run under `UNSHARE`.
"""

from __future__ import annotations

from collections.abc import Iterable

from labs.harness.clock import Clock
from labs.harness.disk import Disk
from labs.harness.line import Line
from labs.harness.wiring import Box, hide_behind, prepare

# The IPv4 networks of a local network, and of the internet (RFC 5737).
LOCAL, PUBLIC = "10.0.0.", "203.0.113."


class Machine(Box):
    def __init__(
        self,
        name: str,
        network: Network,
        address: str,
        behind_router: bool,
        gateway: Box | None = None,
    ) -> None:
        super().__init__(name)
        # Where the others see this machine, or its router.
        self.address = address
        self.disk = Disk(name, network.disk_mib)
        self.clock = Clock(name)
        # The variables of a process that uses this disk and this clock.
        libraries = " ".join(part.env["LD_PRELOAD"] for part in (self.disk, self.clock))
        self.env = self.disk.env | self.clock.env | {"LD_PRELOAD": libraries}
        outermost: Box = self
        if behind_router:
            outermost = Box(f"{name}-nat", routes=True)
            self.uplink(outermost, "192.168.1.")
            hide_behind(outermost)
        self.line = Line(outermost, gateway or network.middle, address, network.seed)

    def drop(self, senders: Iterable[Machine]) -> None:
        """Drops all that `senders` send to this machine, and nothing else."""
        self.filter("input", *(f"ip saddr {sender.address} drop" for sender in senders))


class Network:
    """Each machine has a line to one router in the middle."""

    def __init__(self, prefix: str, seed: int, disk_mib: int) -> None:
        prepare()
        self.prefix = prefix
        self.seed = seed
        self.disk_mib = disk_mib
        self.middle = Box("middle", routes=True)
        self.machines: list[Machine] = []

    def add(self, *, behind_router: bool = False) -> Machine:
        number = len(self.machines) + 1
        machine = Machine(f"machine{number}", self, f"{self.prefix}{number}", behind_router)
        self.machines.append(machine)
        return machine
