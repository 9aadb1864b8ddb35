"""Relays and direct paths. The path is read from counters in the internet, not from the nodes."""

from __future__ import annotations

import json
import re
import signal
import statistics
import time

from labs.harness.waiting import until
from labs.harness.wiring import run

from .checks import can_claim, mail_arrives, sharing, shows_path
from .lab import PUBLIC, VM, Lab, case
from .letters import Stream, open_socket
from .machine import Machine

HOME, OFFICE = f"{PUBLIC['home']}2", f"{PUBLIC['office']}2"
# The network of a second public machine (RFC 2544).
SECOND = "198.18.0."
BETWEEN_LAPTOPS = [f"ip saddr {HOME} ip daddr {OFFICE}", f"ip saddr {OFFICE} ip daddr {HOME}"]
# A packet of QUIC begins with a zero bit once its handshake is over.
QUIC_SHORT_HEADER = "meta l4proto udp @th,64,1 0"
DIRECT_WITHIN = 10
MAX_PAUSE = 5


def count(lab: Lab, *matches: str) -> None:
    """Lets all packets pass the internet, and counts the bytes of those that match."""
    lab.internet.filter("forward", *(f"{match} counter" for match in matches))


def counted(lab: Lab) -> list[int]:
    rules = run([*lab.internet.enter, "nft", "list", "chain", "inet", "lab", "filter_forward"])
    return [int(number) for number in re.findall(r"bytes (\d+)", rules)]


def separate(lab: Lab) -> None:
    lab.internet.filter("forward", *(f"{match} drop" for match in BETWEEN_LAPTOPS))


def connect(lab: Lab) -> None:
    count(lab, *(f"{match} {QUIC_SHORT_HEADER}" for match in BETWEEN_LAPTOPS))


def expect_direct(lab: Lab, when: str) -> None:
    lab.expect("direct", when, lambda: all(counted(lab)), DIRECT_WITHIN)


def both_ways(lab: Lab, check: str) -> None:
    lab.each(check, mail_arrives, [(lab.home, lab.office), (lab.office, lab.home)])


def record(lab: Lab, **figures: float) -> None:
    (lab.logs / "figures.json").write_text(json.dumps(figures) + "\n")


@case
def direct_path(lab: Lab) -> None:
    """Behind two routers the path is direct, breaks, and is direct again."""
    lab.public(lab.vm)
    lab.behind_routers()
    connect(lab)
    lab.start()
    began = time.monotonic()
    expect_direct(lab, "after the start")
    first = time.monotonic() - began
    separate(lab)
    both_ways(lab, "relayed")
    connect(lab)
    began = time.monotonic()
    expect_direct(lab, "after the repair")
    record(lab, direct_after_s=first, direct_again_after_s=time.monotonic() - began)
    lab.vm.stop(signal.SIGKILL)
    both_ways(lab, "alone")


@case
def two_relays(lab: Lab) -> None:
    """One of two relays is killed during 10,000 direct messages."""
    second = Machine("second", lab.vm.binary, lab.logs)
    second.uplink(lab.internet, SECOND)
    lab.public(lab.vm)
    lab.behind_routers(random_ports=True)
    open_socket(lab.home, lab.office)
    lab.start()
    lab.need("join", "second", second.join(lab.vm.invite()))
    lab.expect("links", "all", lambda: all(one.sees(second) for one in lab.machines))
    both_ways(lab, "mail")
    count(lab, *(f"ip saddr {HOME} ip daddr {relay}" for relay in (VM, f"{SECOND}2")))
    stream = Stream(lab.home, lab.office, letters=10_000)
    until(lambda: len(stream.arrivals) >= 3_000, 120)
    through_vm, through_second = counted(lab)
    (lab.vm if through_vm > through_second else second).stop(signal.SIGKILL)
    lab.need("letters", "home to office", stream.finish())
    pause = stream.longest_pause()
    lab.note("pause", "office", None if pause <= MAX_PAUSE else f"{pause:.1f} s")
    record(lab, longest_pause_s=pause)


@case
def relay_speed(lab: Lab) -> None:
    """A relayed link carries a third of the messages of a direct one."""
    lab.public(*lab.machines)
    open_socket(lab.home, lab.office)
    lab.start()
    rates: dict[str, list[float]] = {"relayed": [], "direct": []}
    # The paths take turns, so that the load of the machine hits both alike.
    for path in [*rates] * 3:
        if path == "relayed":
            separate(lab)
        else:
            connect(lab)
            expect_direct(lab, "after the repair")
        both_ways(lab, path)
        stream = Stream(lab.home, lab.office, letters=4_000, senders=4, size=1_000)
        lab.need("letters", path, stream.finish())
        rates[path].append(stream.rate())
    relayed, direct = (statistics.median(measured) for measured in rates.values())
    fault = None if 3 * relayed >= direct else f"{relayed:.0f} and {direct:.0f} a second"
    lab.note("speed", "relayed", fault)
    record(lab, relayed_a_second=relayed, direct_a_second=direct)


@case
def relay_budget(lab: Lab) -> None:
    """home sends more through vm than its budget allows."""
    budget = 100_000
    lab.public(lab.vm)
    lab.behind_routers(random_ports=True)
    lab.vm.variables["KNHK_MESH_REACH__RELAY_BUDGET"] = str(budget)
    open_socket(lab.home, lab.office)
    lab.start()
    both_ways(lab, "mail")
    began = time.monotonic()
    letters, size = 100, 10_000
    lab.need("letters", "home to office", Stream(lab.home, lab.office, letters, 1, size).finish())
    # Compression leaves at least the four fifths of a message that are random.
    rate = 0.8 * letters * size / (time.monotonic() - began)
    lab.note("budget", "home", None if rate <= 1.05 * budget else f"{rate:.0f} bytes a second")
    lab.each("claims", can_claim, lab.machines)
    record(lab, budget=budget, bytes_a_second=rate)


@case
def hidden_inviter(lab: Lab) -> None:
    """home invites office, and neither can be reached."""
    lab.public(lab.vm)
    lab.behind_routers(random_ports=True)
    lab.need("join", "vm", lab.vm.found())
    lab.need("join", "home", lab.home.join(lab.vm.run("invite", "--inviter").stdout.strip()))
    lab.need("join", "office", lab.office.join(lab.home.invite()))
    sharing(lab)


@case
def restarted_inviter(lab: Lab) -> None:
    """The same with the invitation that home prints at a restart, before it has a link."""
    lab.public(lab.vm)
    lab.behind_routers(random_ports=True)
    lab.need("join", "vm", lab.vm.found())
    lab.need("join", "home", lab.home.join(lab.vm.run("invite", "--inviter").stdout.strip()))
    lab.need("shown", "home to vm", shows_path(lab.home, lab.vm, "direct"))
    lab.home.stop()
    lab.vm.send(signal.SIGSTOP)
    lab.need("again", "home", lab.home.start("up"))
    lab.vm.send(signal.SIGCONT)
    lab.need("shown", "home to vm", shows_path(lab.home, lab.vm, "direct"))
    lab.need("join", "office", lab.office.join(lab.home.greeting["invitation"]))
    sharing(lab)
