"""The three machines of a case, the internet between them, and what was found."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from labs.harness.waiting import require, until
from labs.harness.wiring import Box, hide_behind, prepare

from .machine import Machine

T = TypeVar("T", Machine, tuple[Machine, Machine])

# How long something that should work may take.
TIMEOUT = 15.0
# The public IPv4 network of each machine or of its router (RFC 5737).
PUBLIC = {"vm": "203.0.113.", "home": "198.51.100.", "office": "192.0.2."}
# The public address of `vm`.
VM = "203.0.113.2"


@dataclass
class Finding:
    check: str
    who: str
    # `None` if all is right.
    fault: str | None


class Stop(Exception):
    """The rest of the case makes no sense after the last finding."""


class Lab:
    def __init__(self, binary: Path, logs: Path) -> None:
        prepare()
        self.logs = logs
        self.internet = Box("internet", routes=True)
        self.machines = [Machine(name, binary, logs) for name in PUBLIC]
        self.vm, self.home, self.office = self.machines
        self.findings: list[Finding] = []

    def public(self, *machines: Machine, mtu: int = 1500) -> None:
        for machine in machines:
            machine.uplink(self.internet, PUBLIC[machine.name], mtu=mtu)

    def router(self, machine: Machine, network: str, mtu: int = 1500) -> Box:
        """Puts a router with the public address of `machine` before it."""
        router = Box(f"{machine.name}-router", routes=True)
        router.uplink(self.internet, PUBLIC[machine.name], mtu=mtu)
        machine.uplink(router, network)
        return router

    def behind_routers(self, *, random_ports: bool = False, mtu: int = 1500) -> list[Box]:
        """Puts `home` and `office` behind a router with NAT each, and returns the two routers."""
        places = [(self.home, "192.168.1."), (self.office, "10.20.0.")]
        routers = [self.router(machine, network, mtu) for machine, network in places]
        for router in routers:
            hide_behind(router, random_ports=random_ports)
        return routers

    def in_cloud(self) -> None:
        """Gives `vm` a private address, which its provider maps to the public one."""
        router = self.router(self.vm, "10.0.0.")
        router.translate(
            inward=f"ip daddr {VM} dnat ip to 10.0.0.2", outward=f"oifname eth0 snat ip to {VM}"
        )

    def helper(self, box: Box, module: str, *words: str) -> Path:
        """Runs a module of this package in `box`, waits for its first line, and returns its log."""
        log = self.logs / f"{module}.log"
        with open(log, "w") as out:
            line = [*box.enter, sys.executable, "-B", "-u", "-m", f"labs.networks.{module}", *words]
            subprocess.Popen(line, stdout=out, stderr=out)
        require(f"{module} starts", log.read_text)
        return log

    def note(self, check: str, who: str, fault: str | None) -> bool:
        self.findings.append(Finding(check, who, fault and " ".join(fault.split())))
        return fault is None

    def need(self, check: str, who: str, fault: str | None) -> None:
        """Notes a finding, and ends the case if it is a fault."""
        if not self.note(check, who, fault):
            raise Stop

    def expect(
        self, check: str, what: str, holds: Callable[[], object], seconds: float = TIMEOUT
    ) -> None:
        """Waits until `what` holds."""
        self.note(check, what, None if until(holds, seconds) else f"not within {seconds:.0f} s")

    def each(self, check: str, tries: Callable[[T], str | None], items: Iterable[T]) -> None:
        """Tries something with all machines, or all pairs of them, at once."""
        chosen = list(items)
        with ThreadPoolExecutor(len(chosen)) as pool:
            for item, fault in zip(chosen, pool.map(tries, chosen), strict=True):
                machines = item if isinstance(item, tuple) else (item,)
                self.note(check, " to ".join(machine.name for machine in machines), fault)

    def start(self) -> None:
        """`vm` founds a mesh, and the two others join it."""
        if fault := self.vm.found():
            self.need("join", "vm", fault)
        invitation = self.vm.invite()
        self.each("join", lambda machine: machine.join(invitation), self.machines[1:])
        if any(finding.fault for finding in self.findings if finding.check == "join"):
            raise Stop


Case = Callable[[Lab], None]
CASES: dict[str, Case] = {}


def case(function: Case) -> Case:
    """Adds a case. Its name and the first line of its documentation are shown."""
    CASES[function.__name__] = function
    return function
