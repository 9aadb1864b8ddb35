"""What has to work in every network."""

from __future__ import annotations

import itertools
import os
import signal
import time

from labs.harness.waiting import until

from .lab import TIMEOUT, Lab
from .machine import Machine

Pair = tuple[Machine, Machine]
WAIT = ["--timeout", f"{TIMEOUT:.0f}s"]
# After so long without a word from the leader, the other voters elect one.
STALL = 4


def everything(lab: Lab) -> None:
    """Starts the mesh, uses it, and disturbs its founder."""
    lab.start()
    sharing(lab)
    disturbances(lab)


def sharing(lab: Lab) -> None:
    """Each machine uses the mesh with each other one."""
    pairs = list(itertools.permutations(lab.machines, 2))
    lab.each("values", value_arrives, pairs)
    lab.each("topics", message_arrives, pairs)
    lab.each("mail", mail_arrives, pairs)
    lab.each("claims", can_claim, lab.machines)
    for machine in lab.machines:
        machine.run("attach", "worker")
    lab.each("agents", lambda machine: finds_agents(machine, lab), lab.machines)
    lab.each("status", lambda machine: says_all_is_well(machine, lab), lab.machines)


def disturbances(lab: Lab) -> None:
    """Claims work after `vm` has stalled, under another leader if there can be one, and after it
    has restarted."""
    until(lambda: len(group(lab.vm).get("voters", [])) == 3, TIMEOUT)
    for _ in range(3):
        lab.vm.send(signal.SIGSTOP)
        time.sleep(STALL)
        lab.vm.send(signal.SIGCONT)
        time.sleep(2)
        if group(lab.vm).get("leader") != "vm" or group(lab.vm).get("voters") == ["vm"]:
            break
    lab.each("stall", can_claim, lab.machines)
    lab.vm.stop()
    time.sleep(3)
    if fault := lab.vm.start("up"):
        lab.need("restart", "vm", fault)
    lab.each("restart", can_claim, lab.machines)


def group(machine: Machine) -> dict[str, list[str] | str]:
    return next(iter(machine.read("leaders")), {})


def value_arrives(pair: Pair) -> str | None:
    writer, reader = pair
    # It does not compress, so it fills packets of the largest size.
    key, value = f"{writer.name}/{reader.name}", os.urandom(24_000).hex()
    if (written := writer.run("set", key, "-", text=value)).returncode:
        return written.stderr
    arrived = until(lambda: reader.run("get", key).stdout.strip() == value, TIMEOUT)
    return None if arrived else "the value does not arrive"


def message_arrives(pair: Pair) -> str | None:
    writer, reader = pair
    topic = fresh("topic")
    writer.run("pub", topic, "news")
    heard = reader.run("sub", topic, "--since", "5m", "--count", "1", *WAIT)
    return None if "news" in heard.stdout else f"the message does not arrive: {heard.stderr}"


def mail_arrives(pair: Pair) -> str | None:
    writer, reader = pair
    agent = fresh("reader")
    reader.run("attach", agent)
    if (sent := writer.run("send", f"{agent}@{reader.name}", "letter")).returncode:
        return sent.stderr
    read = reader.run("inbox", "--as", agent, "--wait", *WAIT)
    return None if "letter" in read.stdout else f"not delivered: {writer.run('sent').stdout}"


def can_claim(machine: Machine) -> str | None:
    errors = []

    def claims() -> bool:
        ended = machine.run("claim", fresh("job"), "--", "true")
        errors.append(ended.stderr)
        return ended.returncode == 0

    return None if until(claims, TIMEOUT) else errors[-1]


def finds_agents(machine: Machine, lab: Lab) -> str | None:
    def lacking() -> set[str]:
        agents = machine.read("agents").get("agents", [])
        awake = {agent["address"] for agent in agents if agent["state"] != "asleep"}
        return {f"worker@{other.name}" for other in lab.machines} - awake

    return None if until(lambda: not lacking(), TIMEOUT) else f"not awake: {sorted(lacking())}"


def says_all_is_well(machine: Machine, lab: Lab) -> str | None:
    """`status` reports a problem exactly if something has failed for this machine."""
    absent = [one.name for one in lab.machines if one is not machine and not machine.sees(one)]
    if absent:
        return f"running, but not here: {absent}"
    own = [one for one in lab.findings if one.fault and machine.name in one.who.split()]
    problems = machine.read("status").get("problems")
    if own and not problems:
        return f"no problem is reported, although {own[0].check} fail"
    return f"all works, but: {problems[0]['message']}" if problems and not own else None


def shows_path(machine: Machine, other: Machine, words: str) -> str | None:
    """`status`, `peers`, `ping` and `doctor` agree on how `other` is reached."""
    in_peers, in_doctor = {
        "direct": (" direct ", "the path is direct to "),
        "over TCP": (" tcp ", "UDP does not get through to "),
        "relayed by vm": (" relayed:vm ", f"{other.name} (by vm)"),
    }[words]

    def lacking() -> list[str]:
        wanted = {"status": words, "peers": in_peers, "doctor": in_doctor}
        lines = {command: machine.run(command).stdout.splitlines() for command in wanted}
        said = {
            command: any(text in line and other.name in line for line in lines[command])
            for command, text in wanted.items()
        }
        said["ping"] = words in machine.run("ping", other.name).stdout
        return [command for command, is_said in said.items() if not is_said]

    return None if until(lambda: not lacking(), TIMEOUT) else f"not {words}: {lacking()}"


def fresh(kind: str) -> str:
    return f"{kind}-{os.urandom(4).hex()}"
