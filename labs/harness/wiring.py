"""Machines, routers and the cables between them. Each box is a network namespace.

This changes the mounts and the network of its process, which has to run under `UNSHARE`.
"""

from __future__ import annotations

import subprocess
from pathlib import Path


def run(words: list[str], text: str | None = None) -> str:
    """The output of a program that has to succeed, with `text` as its input."""
    ended = subprocess.run(words, input=text, text=True, capture_output=True, timeout=600)
    if ended.returncode:
        raise RuntimeError(f"{' '.join(words)}: {ended.stderr.strip()}")
    return ended.stdout


def prepare() -> None:
    """Mounts an empty /run for the boxes, and hides the name servers of the real machine."""
    run(["mount", "-t", "tmpfs", "run", "/run"])
    if Path("/etc/resolv.conf").exists():
        run(["mount", "--bind", "/dev/null", "/etc/resolv.conf"])


class Box:
    """A machine or a router."""

    def __init__(self, name: str, *, routes: bool = False) -> None:
        self.name = name
        # The prefix of a command that runs in this box.
        self.enter = ["nsenter", f"--net=/run/netns/{name}"]
        # The addresses that it has got, the newest last.
        self.addresses: list[str] = []
        run(["ip", "netns", "add", name])
        self.ip("link set lo up")
        # Otherwise a new IPv6 address is unusable for a second or two.
        self.set("ipv6/conf/default/accept_dad", 0)
        if routes:
            self.set("ipv4/ip_forward", 1)
            self.set("ipv6/conf/all/forwarding", 1)

    def ip(self, *lines: str) -> None:
        run([*self.enter, "ip", "-batch", "-"], "\n".join(lines) + "\n")

    def set(self, setting: str, value: int) -> None:
        run([*self.enter, "tee", f"/proc/sys/net/{setting}"], str(value))

    def filter(self, hook: str, *rules: str) -> None:
        """Replaces the rules of a hook such as `input` or `forward`."""
        self._chain(f"filter_{hook}", f"type filter hook {hook} priority filter", rules)

    def translate(self, *, inward: str = "", outward: str) -> None:
        self._chain("inward", "type nat hook prerouting priority dstnat", (inward,))
        self._chain("outward", "type nat hook postrouting priority srcnat", (outward,))

    def _chain(self, name: str, kind: str, rules: tuple[str, ...]) -> None:
        chain = f"inet lab {name}"
        lines = ["add table inet lab", f"add chain {chain} {{ {kind}; }}", f"flush chain {chain}"]
        lines += [f"add rule {chain} {rule}" for rule in rules if rule]
        run([*self.enter, "nft", "-f", "-"], "\n".join(lines) + "\n")

    def know(self, names: dict[str, str]) -> None:
        """Gives the programs that start here from now on these addresses for host names."""
        file = Path(f"/run/hosts-{self.name}")
        if not file.exists():
            mount = f'mount --bind {file} /etc/hosts && exec "$@"'
            self.enter += ["unshare", "--mount", "sh", "-c", mount, "sh"]
        file.write_text("".join(f"{address} {name}\n" for name, address in names.items()))

    def cable(self, other: Box, device: str = "eth0", mtu: int = 1500) -> None:
        """Connects `device` with a device of `other` that has the name of this box."""
        far = f"name {self.name} mtu {mtu} netns {other.name}"
        self.ip(f"link add name {device} mtu {mtu} up type veth peer {far}")
        other.ip(f"link set dev {self.name} up")

    def uplink(self, router: Box, *networks: str, mtu: int = 1500) -> None:
        """Makes `router` the default gateway. In each network, such as `10.0.0.` or
        `2001:db8:1::`, it gets the address that ends in 1, and this box the one that ends in 2."""
        self.cable(router, mtu=mtu)
        for network in networks:
            router.ip(f"address add {network}1/{_bits(network)} dev {self.name}")
            self.take(f"{network}2", gateway=f"{network}1")

    def take(self, address: str, device: str = "eth0", gateway: str = "") -> None:
        self.addresses.append(address)
        self.ip(f"address add {address}/{_bits(address)} dev {device}")
        if gateway:
            self.ip(f"route replace default via {gateway}")

    def unplug(self) -> None:
        self.ip("link delete dev eth0")


class Switch(Box):
    """One IPv4 network such as `192.168.1.`, in which this box has the address that ends in 1."""

    def __init__(self, name: str, network: str) -> None:
        super().__init__(name, routes=True)
        self.network = network
        self._last = 1
        self.ip("link add name ports up type bridge")
        self.take(f"{network}1", "ports")

    def plug(self, box: Box, device: str = "eth0", mtu: int = 1500) -> None:
        """Connects a box. With `eth0`, this is also its default route."""
        box.cable(self, device, mtu)
        self.ip(f"link set dev {box.name} master ports")
        self._last += 1
        gateway = f"{self.network}1" if device == "eth0" else ""
        box.take(f"{self.network}{self._last}", device, gateway)


def hide_behind(router: Box, *, random_ports: bool = False) -> None:
    """Gives `router` NAT and a firewall that admits only replies, as in a home or an office."""
    router.translate(outward=f"oifname eth0 masquerade {'fully-random' if random_ports else ''}")
    for hook in ("input", "forward"):
        router.filter(hook, "iifname eth0 ct state != { established, related } drop")


def _bits(address: str) -> int:
    return 64 if ":" in address else 24
