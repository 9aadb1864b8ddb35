"""Machines on one switch. Each has a network namespace and a small disk of its own.

This changes the mounts and the network of its process, which `__main__` has put into namespaces.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from pathlib import Path

from labs.harness.wiring import run

PORT = 9000
DISK_SIZE = "96m"


def _run(line: str, text: str | None = None) -> None:
    run(line.split(), text)


class Machine:
    def __init__(self, number: int) -> None:
        self.address = f"10.0.0.{number + 1}"
        self.disk = Path(f"/run/disk{number}")
        name = f"machine{number}"
        # The prefix of a command that runs on this machine.
        self.enter = f"nsenter --net=/run/netns/{name}"
        self.disk.mkdir()
        _run(f"mount -t tmpfs -o size={DISK_SIZE},mode=700 disk {self.disk}")
        _run(f"ip netns add {name}")
        _run(f"ip link add port{number} up master switch type veth peer name eth0 netns {name}")
        setup = [f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up"]
        _run(f"{self.enter} ip -batch -", "\n".join(setup))

    def drop(self, senders: Iterable[Machine] = (), percent: int = 0) -> None:
        """Drops all that `senders` send to this machine, and `percent` of the rest."""
        rules = [f"ip saddr {sender.address} drop" for sender in senders]
        if percent:
            rules.append(f"iifname eth0 numgen random mod 100 < {percent} drop")
        lines = [
            "flush ruleset",
            "add table ip faults",
            "add chain ip faults input { type filter hook input priority 0; }",
            *(f"add rule ip faults input {rule}" for rule in rules),
        ]
        _run(f"{self.enter} nft -f -", "\n".join(lines) + "\n")

    def fill_disk(self) -> None:
        with open(self.disk / "filler", "ab", buffering=0) as filler:
            try:
                while True:
                    filler.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free_disk(self) -> None:
        (self.disk / "filler").unlink()


def build(count: int) -> list[Machine]:
    _run("mount -t tmpfs run /run")
    _run("ip link add switch up type bridge")
    return [Machine(number) for number in range(count)]
