"""Ordinary networks, in which everything has to work without further steps."""

from __future__ import annotations

from labs.harness.wiring import Switch, hide_behind

from .checks import disturbances, everything, sharing, shows_path
from .lab import PUBLIC, VM, Lab, case


def one_switch(lab: Lab) -> Switch:
    switch = Switch("switch", "192.168.7.")
    for machine in lab.machines:
        switch.plug(machine)
    return switch


def only_ipv6(lab: Lab) -> None:
    for number, machine in enumerate(lab.machines, 1):
        machine.uplink(lab.internet, f"2001:db8:{number}::")


@case
def lan(lab: Lab) -> None:
    """All on one switch."""
    one_switch(lab)
    everything(lab)


@case
def cloud_via(lab: Lab) -> None:
    """vm has 1:1 NAT; the others join with --via."""
    lab.in_cloud()
    lab.public(lab.home, lab.office)
    lab.home.options = lab.office.options = ["--via", VM]
    lab.start()
    advice = lab.vm.greeting["advice"] or ""
    is_advised = "--advertise" in advice and "--via" in advice
    lab.note("advice", "up", None if is_advised else f"it says: {advice}")
    sharing(lab)
    disturbances(lab)


@case
def cloud_advertised(lab: Lab) -> None:
    """vm has 1:1 NAT, and advertises its public address."""
    lab.in_cloud()
    lab.public(lab.home, lab.office)
    lab.vm.variables["KNHK_MESH_ADVERTISE"] = f"{VM}:9000"
    everything(lab)
    lab.note("advice", "up", lab.vm.greeting["advice"])


@case
def two_routers(lab: Lab) -> None:
    """home and office are behind routers with NAT."""
    lab.public(lab.vm)
    lab.behind_routers()
    everything(lab)


@case
def random_ports(lab: Lab) -> None:
    """Both routers choose a random port for each peer."""
    lab.public(lab.vm)
    lab.behind_routers(random_ports=True)
    everything(lab)
    lab.note("shown", "home to vm", shows_path(lab.home, lab.vm, "direct"))
    lab.note("shown", "home to office", shows_path(lab.home, lab.office, "relayed by vm"))


@case
def ipv6(lab: Lab) -> None:
    """Nobody has IPv4."""
    only_ipv6(lab)
    everything(lab)


@case
def ipv6_bound(lab: Lab) -> None:
    """The same with --bind [::]:9000."""
    only_ipv6(lab)
    for machine in lab.machines:
        machine.options = ["--bind", "[::]:9000"]
    everything(lab)


@case
def ipv4_and_ipv6(lab: Lab) -> None:
    """home has only IPv4, office only IPv6, and vm both."""
    lab.vm.uplink(lab.internet, PUBLIC["vm"], "2001:db8:1::")
    lab.home.set("ipv6/conf/all/disable_ipv6", 1)
    lab.public(lab.home)
    lab.office.uplink(lab.internet, "2001:db8:3::")
    everything(lab)


@case
def small_packets(lab: Lab) -> None:
    """Every uplink has an MTU of 1280."""
    lab.public(*lab.machines, mtu=1280)
    everything(lab)


@case
def small_relayed(lab: Lab) -> None:
    """An MTU of 1280, and routers that allow no direct path."""
    lab.public(lab.vm, mtu=1280)
    lab.behind_routers(random_ports=True, mtu=1280)
    everything(lab)


@case
def containers(lab: Lab) -> None:
    """One switch, and each machine also has 172.17.0.1."""
    for machine in lab.machines:
        machine.ip("link add name docker0 up type veth peer name inside", "link set inside up")
        machine.take("172.17.0.1", "docker0")
    one_switch(lab)
    everything(lab)


@case
def vpn(lab: Lab) -> None:
    """Nobody knows a public address, and a VPN joins all."""
    lab.in_cloud()
    lab.behind_routers()
    tunnel = Switch("tunnel", "100.64.0.")
    for machine in lab.machines:
        tunnel.plug(machine, "vpn0", mtu=1280)
    everything(lab)


@case
def moving_laptop(lab: Lab) -> None:
    """home leaves the LAN of office for a router of its own."""
    lab.public(lab.vm)
    switch = Switch("switch", "10.20.0.")
    switch.uplink(lab.internet, PUBLIC["office"])
    hide_behind(switch)
    switch.plug(lab.home)
    switch.plug(lab.office)
    lab.start()
    sharing(lab)
    lab.home.unplug()
    hide_behind(lab.router(lab.home, "192.168.1."))
    sharing(lab)
    disturbances(lab)
