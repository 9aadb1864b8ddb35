"""Pools of servers behind routers. `pool_llama` needs the folder that `make pools` installs, in the
variable `POOL_TOOLS`, and `llama-server` in the PATH."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from labs.pools.mock import CALL_SECONDS

from .a2a import output, start
from .lab import Lab, case
from .machine import Machine
from .relays import record

SERVER = "http://127.0.0.1:8080"
CALLERS_AT_A_NODE = 100
MOCK = [sys.executable, "-B", "-m", "labs.pools.mock"]


def spawn(lab: Lab, machine: Machine, name: str, line: list[str]) -> subprocess.Popen[bytes]:
    with open(lab.logs / f"{name}-{machine.name}.log", "a") as log:
        words = [*machine.enter, *line]
        return subprocess.Popen(words, env=machine.variables, stdout=log, stderr=log)


def connect(lab: Lab) -> None:
    lab.public(lab.vm)
    lab.behind_routers()
    lab.start()


def expose(lab: Lab, machine: Machine, slots: int) -> None:
    line = [str(machine.binary), "expose", "llm", SERVER, "--concurrency", str(slots)]
    start(lab, machine, f"expose-{machine.name}", line)


def loads(machine: Machine) -> dict[str, Any]:
    agents = machine.read("agents")["agents"]
    return {it["address"].removeprefix("llm@"): it["load"] for it in agents if it.get("load")}


def reach(lab: Lab, machine: Machine) -> tuple[subprocess.Popen[bytes], str]:
    log = lab.logs / f"reach-{machine.name}.log"
    log.write_text("")
    line = [str(machine.binary), "reach", "llm", "--pool", "--port", "8000"]
    process = spawn(lab, machine, "reach", line)
    lab.expect("reach", machine.name, lambda: "\n" in log.read_text())
    return process, log.read_text().splitlines()[0]


@case
def pool(lab: Lab) -> None:
    """Servers with 1, 2 and 4 slots serve 200 callers at two nodes, and one's machine is killed."""
    connect(lab)
    slots = {lab.vm: 1, lab.home: 2, lab.office: 4}
    servers = {it: spawn(lab, it, "server", [*MOCK, "serve", "8080"]) for it in slots}
    for machine, count in slots.items():
        expose(lab, machine, count)
    lab.expect("servers", "all", lambda: len(loads(lab.vm)) == len(loads(lab.home)) == len(slots))
    urls = {machine: reach(lab, machine)[1] for machine in (lab.vm, lab.home)}
    with ThreadPoolExecutor() as threads:
        lines = {at: [*MOCK, "call", url, str(CALLERS_AT_A_NODE), "35"] for at, url in urls.items()}
        callers = [threads.submit(output, lab, at, line) for at, line in lines.items()]
        time.sleep(22)
        killed = time.time()
        lab.office.stop(signal.SIGKILL)
        servers[lab.office].kill()
        ends = [end for caller in callers for end in json.loads(caller.result())]

    for name, first, count in ("before", killed - 20, 7), ("after", killed + 2, 3):
        done = sum(first <= at < first + 20 and status == 200 for at, status in ends)
        share = done / (20 * count / CALL_SECONDS)
        record(lab, **{f"share_{name}": share})
        lab.note(f"capacity({share:.1%})", name, None if share >= 0.9 else "less than 90 %")
    failed = sum(status != 200 for _, status in ends)
    lab.note(f"failed({failed})", "calls", None if failed <= slots[lab.office] else "too many")
    for machine, count in slots.items():
        peak = int((lab.logs / f"server-{machine.name}.log").read_text().split()[-1])
        lab.note(f"peak({peak})", machine.name, None if peak == count else f"it has {count} slots")


@case
def pool_llama(lab: Lab) -> None:
    """The client of OpenAI streams from two llama.cpp servers, of which one stops and starts."""
    tools, program = Path(os.environ["POOL_TOOLS"]), shutil.which("llama-server")
    lab.need("llama.cpp", "llama-server", None if program else "it is not in the PATH")
    # OpenMP aborts if /proc is that of another PID namespace.
    line = ["unshare", "--mount-proc", str(program), "-m", str(tools / "model.gguf")]
    line += ["-t", "1", "-np", "1", "-c", "512"]
    connect(lab)
    servers = {
        it: spawn(lab, it, "llama", [*line, "--port", "8080"]) for it in (lab.home, lab.office)
    }
    for machine in servers:
        expose(lab, machine, 1)

    def until_up(*names: str) -> None:
        def up() -> list[str]:
            return sorted(name for name, load in loads(lab.vm).items() if not load["down"])

        lab.expect("up", " and ".join(names), lambda: up() == list(names), 60)

    def chat(when: str, *expected: str) -> None:
        before = loads(lab.vm)
        client = [str(tools / "bin/python"), "-B", "-m", "labs.pools.chat"]
        answers = json.loads(output(lab, lab.vm, ["env", f"OPENAI_BASE_URL={url}v1", *client]))
        is_right = all(len(pieces) > 2 and "Paris" in "".join(pieces) for pieces in answers)
        lab.note("stream", when, None if is_right else str(answers))
        used = [name for name, it in loads(lab.vm).items() if it["calls"] > before[name]["calls"]]
        lab.note("servers", when, None if sorted(used) == list(expected) else str(used))

    until_up("home", "office")
    forwarder, url = reach(lab, lab.vm)
    chat("at first", "home", "office")
    servers[lab.office].terminate()
    servers[lab.office].wait()
    chat("after the stop", "home")
    spawn(lab, lab.office, "llama", [*line, "--port", "8080"])
    forwarder.kill()
    forwarder.wait()
    lab.note("url", "after a restart", None if reach(lab, lab.vm)[1] == url else "it has changed")
    until_up("home", "office")
    chat("after the start", "home", "office")
