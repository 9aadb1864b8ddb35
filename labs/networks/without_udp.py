"""Networks that let no UDP through."""

from __future__ import annotations

from labs.harness.wiring import hide_behind

from .addresses import NAME
from .checks import disturbances, everything, sharing, shows_path, value_arrives
from .lab import PUBLIC, VM, Lab, case


def block(lab: Lab, what: str) -> None:
    """Drops the packets to and from `office` that match `what`."""
    lab.internet.filter("forward", *(f"{way} office {what} drop" for way in ("iifname", "oifname")))


def behind_proxy(lab: Lab, allowed: int | str, credentials: str = "") -> None:
    """The router of `office` forwards nothing, and runs a proxy at 10.20.0.1:3128."""
    lab.public(lab.vm)
    hide_behind(lab.router(lab.home, "192.168.1."))
    router = lab.router(lab.office, "10.20.0.")
    router.filter("forward", "drop")
    router.know({NAME: VM})
    lab.helper(router, "proxy", "3128", str(allowed), credentials)
    lab.office.variables["HTTPS_PROXY"] = "http://10.20.0.1:3128"


@case
def no_udp(lab: Lab) -> None:
    """office has TCP, but no UDP."""
    lab.public(*lab.machines)
    block(lab, "meta l4proto udp")
    everything(lab)
    lab.note("shown", "office to vm", shows_path(lab.office, lab.vm, "over TCP"))


@case
def only_443(lab: Lab) -> None:
    """office reaches only TCP port 443, on which vm listens behind 1:1 NAT."""
    lab.in_cloud()
    office_router = lab.behind_routers()[1]
    office_router.filter("forward", "ct state established accept", "tcp dport 443 accept", "drop")
    lab.vm.options = ["--advertise", VM, "--tcp-port", "443"]
    everything(lab)


@case
def proxy_only(lab: Lab) -> None:
    """office reaches nothing but a proxy."""
    behind_proxy(lab, 9000)
    everything(lab)


@case
def strict_proxy(lab: Lab) -> None:
    """The proxy wants a password and allows only port 443, and `join` says so."""
    behind_proxy(lab, 443, "ada:s@fe")
    lab.need("join", "vm", lab.vm.found())
    for url, cause in [("", "407"), ("ada:s%40fe@", "--tcp-port 443")]:
        lab.office.variables["HTTPS_PROXY"] = f"http://{url}10.20.0.1:3128"
        said = lab.office.join(lab.vm.invite()) or "it has joined"
        lab.note("advice", cause, None if cause in said and "s%40fe" not in said else said)
    lab.vm.stop()
    lab.need("restart", "vm", lab.vm.start("up", "--tcp-port", "443"))
    lab.each("join", lambda machine: machine.join(lab.vm.invite()), lab.machines[1:])
    sharing(lab)
    disturbances(lab)


@case
def proxy_by_name(lab: Lab) -> None:
    """The proxy allows only a name, which office cannot resolve."""
    behind_proxy(lab, f"{NAME}:443")
    for machine in (lab.vm, lab.home):
        machine.know({NAME: VM})
    lab.vm.options = ["--advertise", NAME, "--tcp-port", "443"]
    lab.start()
    sharing(lab)
    lab.office.stop()
    lab.need("restart", "office", lab.office.start("up"))
    lab.note("restart", "office to vm", shows_path(lab.office, lab.vm, "over TCP"))


@case
def proxied_inviter(lab: Lab) -> None:
    """office reaches nothing but a proxy, and invites home."""
    behind_proxy(lab, 9000)
    lab.need("join", "vm", lab.vm.found())
    lab.need("join", "office", lab.office.join(lab.vm.run("invite", "--inviter").stdout.strip()))
    lab.need("join", "home", lab.home.join(lab.office.invite()))
    sharing(lab)


@case
def udp_comes_and_goes(lab: Lab) -> None:
    """office loses UDP and later TCP, and keeps working."""
    lab.public(*lab.machines)
    lab.start()
    block(lab, "meta l4proto udp")
    lab.note("values", "vm to office without UDP", value_arrives((lab.vm, lab.office)))
    lab.expect("path", "TCP is used", lambda: lab.office.connections())
    lab.internet.filter("forward")
    lab.expect("path", "UDP is used again", lambda: not lab.office.connections(), 90)
    block(lab, "meta l4proto tcp")
    lab.note("values", "vm to office without TCP", value_arrives((lab.vm, lab.office)))


@case
def tcp_port_taken(lab: Lab) -> None:
    """Another program has TCP port 9000 on vm, whose node warns and works over UDP."""
    lab.public(*lab.machines)
    lab.helper(lab.vm, "proxy", "9000", "0")
    lab.start()
    said = lab.vm.greeting.get("warnings", [])
    lab.note("advice", "up", None if any("--tcp-port" in one for one in said) else f"{said}")
    lab.note(
        "port", "vm", None if f"{PUBLIC['vm']}2:9000" in lab.vm.greeting["addresses"] else "moved"
    )
    sharing(lab)
