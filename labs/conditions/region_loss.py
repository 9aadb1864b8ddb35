"""A zone and then a region lose power for good, while agents work on every node."""

from __future__ import annotations

import http.client
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from labs.faults.commands import Commands
from labs.faults.history import Span, now, say
from labs.faults.node import Node
from labs.faults.rules import claims, commands, messages, state, tasks
from labs.faults.run import settle
from labs.faults.workers import Workload
from labs.harness.line import CUT
from labs.harness.waiting import until

from .lab import REQUEST_TIMEOUT, Lab, nonces, repeating, succeed
from .sites import DELAYS_MS, Sites

PER_REGION = 5
# Seconds from a loss until its nodes are shown as offline, and until their copies are replaced.
NOTICE_LIMIT, REPAIR_LIMIT = 60, 180
# A value or a message is acknowledged on its own node, and may need so many seconds to leave it.
SPREAD_LIMIT = 5
# The clients of `make faults` pause this many times as long, because 15 nodes share one computer.
SLOWDOWN = 8
FILE_SIZES = [200, 6_000, 6_000, 50_000, 300_000]
# The requests that each surviving node has to serve again after a loss.
KINDS = ["probe_write", "probe_claim", "file", "regional_value", "regional_claim", "total", "ask"]


class File(NamedTuple):
    name: str
    text: str
    # The name of a complete copy in a data folder.
    blob: str


class Agents:
    """The work that the clients of `make faults` lack: files, regional data, totals, questions."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        # Those that were acknowledged.
        self.files: list[File] = []

    def work(self, node: Node) -> None:
        lab, number = self.lab, next(nonces)
        name, text = f"{node.name}/{number}", lab.text(lab.rng.choice(FILE_SIZES))
        put = node.call("file", f"PUT files/{name}", text, name=name, timeout=REQUEST_TIMEOUT)
        if put.ok:
            self.files.append(File(name, text, f"{put.answer['hash']}-{len(text)}"))

        node.call("regional_value", f"PUT keys/{name}?scope=region", "near", name=name)
        take = {"action": "take", "nonce": number, "ttl_ms": 10_000}
        node.call("regional_claim", f"POST claims/{name}?scope=region", take)
        node.call("report", "PUT summaries/nodes", {"value": 1})
        node.call("total", "GET summaries/nodes")
        other = lab.rng.choice(lab.mesh.members).name
        node.call("ask", f"POST questions/oracle@{other}?timeout_ms=3500", "ready?")

    @staticmethod
    def answer(node: Node) -> None:
        for question in (node.read("inbox?agent=oracle") or {}).get("messages", []):
            node.ask("POST", f"answers/{question['id']}?agent=oracle", "yes")
            node.ask("DELETE", f"inbox/{question['id']}?agent=oracle")


def region_loss(lab: Lab, seconds: int) -> None:
    """Of 15 nodes in three regions, a zone of two is killed, and later another region.

    Without any command, each acknowledged file and task stays readable, each file has two live
    copies within 3 minutes, and all kinds of work go on.
    """
    Sites(lab, PER_REGION)
    mesh = lab.mesh
    regions = list(DELAYS_MS)
    # Each three seeds lose each region once. The first loses that of the founder.
    zone, region = f"{regions[mesh.seed % 3]}-a", regions[(mesh.seed - 1) % 3]

    duration = 2 * seconds + REPAIR_LIMIT
    workloads = Workload(mesh, 2 * duration, duration), Commands(mesh, duration // 6, duration)
    for workload in workloads:
        workload.start()
    for node in mesh.members:
        mesh.use(node, SLOWDOWN)
        succeed(node, "PUT", "agents/oracle", {"skills": []})

    agents = Agents(lab)
    with repeating(agents.work, mesh.members, 6), repeating(agents.answer, mesh.members, 1):
        for kind, prefix in [("zone", zone), ("region", region)]:
            time.sleep(seconds + lab.rng.uniform(0, 5))
            _lose(lab, agents, kind, prefix)

    for workload in workloads:
        workload.finish()
    settle(mesh)
    check_readable(lab, agents.files)
    _await_copies(lab, agents.files, now())
    judge(lab)
    lab.figure("files", len(agents.files))


def _lose(lab: Lab, agents: Agents, kind: str, prefix: str) -> None:
    victims = [node for node in lab.mesh.members if node.name.startswith(prefix)]
    voters = " ".join(node.name for node in lab.mesh.voters())
    lost_at = now()
    for node in victims:
        node.machine.line.shape(CUT)
    for node in victims:
        node.send(signal.SIGKILL)
    for node in victims:
        node.await_end()
        lab.mesh.remove(node)
        lab.history.doubt(node.name, lost_at - SPREAD_LIMIT)
        for process in node.spawned:
            process.kill()
    lab.history.faults.append(
        Span(kind, [node.name for node in victims], lost_at, lost_at + NOTICE_LIMIT)
    )
    say(f"the {kind} {prefix} is killed (voters: {voters})")

    # The reads begin before any repair, and must not delay the other measurements.
    files = list(agents.files)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(check_readable, lab, files)
        until(lambda: _is_noticed(lab), REPAIR_LIMIT, 2)
        lab.figure(f"{kind}_offline_s", now() - lost_at, most=NOTICE_LIMIT)
        _await_copies(lab, files, lost_at)
        lab.figure(f"{kind}_two_copies_s", now() - lost_at, most=REPAIR_LIMIT)
        reading.result()

    if not until(lambda: not _stopped_work(lab, lost_at + SPREAD_LIMIT), interval=2):
        lab.outcome.violate("work_goes_on", str(_stopped_work(lab, lost_at + SPREAD_LIMIT)))


def _is_noticed(lab: Lab) -> bool:
    for node in lab.mesh.members:
        others = node.read("nodes")
        if not others:
            return False
        if any(it["name"] in lab.history.gone and it["state"] == "here" for it in others):
            return False
    return True


def _stopped_work(lab: Lab, since: float) -> list[tuple[str, str]]:
    """The nodes and the kinds of request that have had no success `since` then."""
    served = {(it.node, it.op) for it in lab.history.calls if it.ok and it.began > since}
    return sorted({(node.name, kind) for node in lab.mesh.members for kind in KINDS} - served)


def _await_copies(lab: Lab, files: list[File], since: float) -> None:
    until(lambda: not _lacking_copies(lab, files), since + REPAIR_LIMIT - now(), 2)
    for file in _lacking_copies(lab, files):
        lab.outcome.violate("two_live_copies", f"{file.name} at {now():.0f} s")


def _lacking_copies(lab: Lab, files: list[File]) -> list[File]:
    """Looks at the disks of the running nodes, and not at what they say."""
    folders = [node.folder / "files/mesh" for node in lab.mesh.members]
    return [file for file in files if sum((it / file.blob).exists() for it in folders) < 2]


def check_readable(lab: Lab, files: list[File]) -> None:
    # The name of the newest file may still be on its way.
    time.sleep(SPREAD_LIMIT)
    readers = [lab.rng.choice(lab.mesh.members) for _ in files]
    with ThreadPoolExecutor(4) as pool:
        for file, node, text in zip(files, readers, pool.map(_read, readers, files), strict=True):
            if text != file.text:
                evidence = f"{file.name} at {node.name}, {now():.0f} s: {text[:300]}"
                lab.outcome.violate("file_stays_readable", evidence)


def _read(node: Node, file: File) -> str:
    """The content, or else an error."""
    try:
        with closing(node.connect(REQUEST_TIMEOUT)) as connection:
            connection.request("GET", f"/v1/files/{file.name}")
            return connection.getresponse().read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return repr(error)


def judge(lab: Lab) -> None:
    history = lab.history
    for mishap in history.mishaps:
        lab.outcome.violate("keeps_running", mishap)
    # The other rules of `make faults` expect that each fault ends.
    found = [it for rules in (claims, messages, tasks, commands) for it in rules.check(history)]
    # Distance blurs the order of two writes, and excuses nothing else.
    found += state.check(replace(history, faults=[Span("distance", [], 0)]))
    for rule, evidence in found:
        lab.outcome.violate(rule, evidence)
    lab.figure("requests", len(history.calls))
    lab.figure("tasks", len(history.added) + len(history.commands))
