"""How machines learn addresses, and find each other again when these change."""

from __future__ import annotations

from labs.harness.wiring import Switch

from .checks import value_arrives
from .lab import VM, Lab, case
from .machine import Machine

NAME = "vm.example.org"


def readdress(machine: Machine, network: str, end: int) -> None:
    machine.ip("address flush dev eth0")
    machine.take(f"{network}{end}", gateway=f"{network}1")


def leads_to(machine: Machine) -> list[str]:
    return list(machine.read("invite").get("addresses", []))


@case
def observed(lab: Lab) -> None:
    """After one --via, the invitations of vm have its public address."""
    lab.in_cloud()
    lab.behind_routers()
    lab.need("join", "vm", lab.vm.found())
    said = lab.vm.run("invite")
    is_told = "10.0.0.2:9000" in said.stderr and "--advertise" in said.stderr
    lab.note("advice", "invite", None if is_told else f"it says: {said.stderr}")
    refused = lab.home.join(said.stdout.strip()) or "it has joined"
    lab.note("advice", "join", None if "--via" in refused else refused)
    lab.home.options = ["--via", VM]
    lab.need("join", "home", lab.home.join(said.stdout.strip()))
    lab.expect("addresses", "vm learns its own", lambda: f"{VM}:9000" in leads_to(lab.vm))
    lab.need("join", "office", lab.office.join(lab.vm.invite()))
    # Right after its restart, vm announces only its private address.
    lab.vm.stop()
    lab.need("restart", "vm", lab.vm.start("up"))
    lab.expect("restart", "office finds vm", lambda: lab.office.sees(lab.vm), 30)


@case
def named(lab: Lab) -> None:
    """vm advertises a name, which means a private address only to itself, and later another one."""
    lab.public(lab.vm)
    lab.behind_routers()
    lab.vm.know({NAME: "10.9.9.9"})
    lab.home.know({NAME: VM})
    lab.vm.options = ["--advertise", NAME]
    lab.need("join", "vm", lab.vm.found())
    lab.need("join", "home", lab.home.join(lab.vm.invite()))
    lab.vm.stop()
    readdress(lab.vm, "203.0.113.", 77)
    for machine in (lab.vm, lab.home):
        machine.know({NAME: "203.0.113.77"})
    lab.need("restart", "vm", lab.vm.start("up"))
    wanted = [f"{NAME}:9000", "203.0.113.77:9000"]
    lab.expect("addresses", "the name is remembered", lambda: leads_to(lab.vm) == wanted)
    lab.expect("restart", "home follows the name", lambda: lab.home.sees(lab.vm), 45)


@case
def all_moved(lab: Lab) -> None:
    """All addresses change, and a fresh invitation reconnects a stopped and a running member."""
    switch = Switch("switch", "192.168.7.")
    for machine in lab.machines:
        switch.plug(machine)
    lab.start()
    for machine in lab.machines:
        machine.stop()
    for end, machine in enumerate(lab.machines, 100):
        readdress(machine, switch.network, end)
    lab.need("restart", "vm", lab.vm.start("up"))
    lab.need("again", "home", lab.home.join(lab.vm.invite()))
    lab.note("values", "vm to home", value_arrives((lab.vm, lab.home)))
    lab.need("restart", "office", lab.office.start("up"))
    joined = lab.office.run("join", lab.vm.invite())
    lab.need("again", "office", joined.stderr if joined.returncode else None)
    lab.note("values", "home to office", value_arrives((lab.home, lab.office)))
