"""The official A2A SDKs call each other directly, and through two nodes behind routers. These cases
need the folder that `make a2a` installs, in the variable `A2A_TOOLS`."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
from pathlib import Path
from typing import Any

from labs.harness.line import Line, path
from labs.harness.waiting import require
from labs.harness.wiring import Box, hide_behind

from .lab import PUBLIC, Lab, case
from .machine import Machine
from .relays import record

PORTS = {"python": 9001, "javascript": 9002}
# What the last events of each conversation have to be, with or without the mesh.
ENDINGS = {
    "streaming": ["one", "two", "three", "count", "TASK_STATE_COMPLETED"],
    "input": ["this one", "TASK_STATE_COMPLETED"],
    "cancel": ["TASK_STATE_CANCELED", "TASK_STATE_CANCELED"],
}
ROUND_TRIP_MS = 100
MAX_ADDED_MS = 2


def program(language: str, name: str) -> list[str]:
    tools = Path(os.environ["A2A_TOOLS"])
    if language == "python":
        return [str(tools / "bin/python"), "-B", "-m", f"labs.a2a.{name}"]
    return ["node", str(tools / f"{name}.mjs")]


def start(lab: Lab, machine: Machine, name: str, line: list[str]) -> Path:
    """Starts a program that goes on, waits for its first output, and returns its log."""
    log = lab.logs / f"{name}.log"
    with open(log, "w") as out:
        subprocess.Popen([*machine.enter, *line], env=machine.variables, stdout=out, stderr=out)
    require(f"{name} starts", lambda: "\n" in log.read_text())
    return log


def output(lab: Lab, machine: Machine, line: list[str]) -> str:
    ended = subprocess.run(
        [*machine.enter, *line], env=machine.variables, capture_output=True, text=True
    )
    if ended.returncode:
        lab.need("client", " ".join(line[-2:]), ended.stderr[-2000:] or "it has failed")
    return ended.stdout


def serve(lab: Lab, language: str) -> tuple[str, str]:
    """Exposes a server at `office`. Returns its URL there, and that at `home`."""
    direct, binary = f"http://localhost:{PORTS[language]}/", str(lab.home.binary)
    start(lab, lab.office, language, [*program(language, "server"), str(PORTS[language])])
    start(lab, lab.office, f"expose-{language}", [binary, "expose", language, direct])
    wanted = f"{language}@office"
    lab.expect(
        "skills", language, lambda: wanted in lab.home.run("agents", "--skill", "echo").stdout
    )
    log = start(lab, lab.home, f"reach-{language}", [binary, "reach", language])
    return direct, log.read_text().splitlines()[0]


def is_right(check: str, result: Any) -> bool:  # noqa: ANN401
    if check == "input" and "TASK_STATE_INPUT_REQUIRED" not in result:
        return False
    return bool(result[-len(ENDINGS[check]) :] == ENDINGS[check] if check in ENDINGS else result)


def compare(lab: Lab, *, random_ports: bool, wanted_path: str) -> None:
    lab.public(lab.vm)
    lab.behind_routers(random_ports=random_ports)
    lab.start()
    expect_path(lab, wanted_path)
    for server in PORTS:
        direct_url, url = serve(lab, server)
        for client in PORTS:
            direct = output(lab, lab.office, [*program(client, "client"), direct_url])
            forwarded = json.loads(output(lab, lab.home, [*program(client, "client"), url]))
            # Only the addresses in the cards may differ, and they have to.
            for binding, results in json.loads(direct.replace(direct_url, url)).items():
                for check, expected in results.items():
                    got = forwarded[binding][check]
                    is_same = got == expected and is_right(check, got)
                    fault = None if is_same else f"{got}, and directly {expected}"
                    lab.note(check, f"{client} to {server} over {binding}", fault)


def expect_path(lab: Lab, wanted: str) -> None:
    def paths() -> list[str]:
        return [peer["path"] for peer in lab.home.read("peers") if peer["name"] == "office"]

    lab.expect("path", wanted, lambda: paths() == [wanted], 30)


@case
def a2a(lab: Lab) -> None:
    """A2A clients get the same results directly and through two nodes behind routers."""
    compare(lab, random_ports=False, wanted_path="direct")


@case
def a2a_relayed(lab: Lab) -> None:
    """The same behind routers with random ports, so through a relay."""
    compare(lab, random_ports=True, wanted_path="relayed")


def median_ms(lab: Lab, machine: Machine, url: str, count: int) -> float:
    return float(output(lab, machine, [*program("python", "timing"), url, str(count)]))


@case
def a2a_time(lab: Lab) -> None:
    """With TIMED=1, a call adds at most 2 ms where a round trip takes no time."""
    # A `Line` forwards in user space, so its own round trip would count as that of the nodes.
    lab.public(lab.vm)
    lab.behind_routers(random_ports=False)
    lab.start()
    expect_path(lab, "direct")
    direct_url, url = serve(lab, "javascript")
    ways = [(lab.office, direct_url), (lab.home, url)]
    # The first calls give the server's compiler time.
    for way in ways:
        median_ms(lab, *way, 1000)
    pairs = [[median_ms(lab, *way, 100) for way in ways] for _ in range(9)]
    added = statistics.median(forwarded - direct for direct, forwarded in pairs)
    record(lab, direct_ms=statistics.median(direct for direct, _ in pairs), added_ms=added)
    is_slow = os.environ.get("TIMED") == "1" and added > MAX_ADDED_MS
    lab.note(f"added_ms({added:.2f})", "call", f"more than {MAX_ADDED_MS}" if is_slow else None)


@case
def a2a_round_trips(lab: Lab) -> None:
    """A call adds one round trip."""
    lab.public(lab.vm)
    lines = []
    for machine, network in (lab.home, "192.168.1."), (lab.office, "10.20.0."):
        router = Box(f"{machine.name}-router", routes=True)
        lines.append(Line(router, lab.internet, f"{PUBLIC[machine.name]}2", seed=1))
        machine.uplink(router, network)
        hide_behind(router)
    lab.start()
    expect_path(lab, "direct")
    _, url = serve(lab, "javascript")
    near = median_ms(lab, lab.home, url, 500)
    for line in lines:
        line.shape(path(round_trip_ms=ROUND_TRIP_MS))
    trips = (median_ms(lab, lab.home, url, 30) - near) / ROUND_TRIP_MS
    record(lab, added_round_trips=trips)
    lab.note(f"added_round_trips({trips:.2f})", "call", None if trips < 1.5 else "more than one")
