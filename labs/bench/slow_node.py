"""One of five nodes on loopback gets so little CPU time under load that it falls behind.

The others have to keep 80 % of their rates. It has to report the true cause, and to catch up.
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path

from labs.harness import cpu
from labs.harness.node import Node, environment_in
from labs.harness.seeds import at_least, positive
from labs.harness.waiting import Failed, require, until

from .steady_load import REQUEST_TIMEOUT, Load, ask, read_inbox

NODES, VOTERS = 5, 3
MIN_RATE = 0.8
# In seconds.
WARM_UP, STATUS_EVERY, CATCH_UP = 5, 5, 70
# Without --share, the slow node gets this part of the CPU time that it used before.
PART_OF_NEED = 0.2
TRUE_CAUSE = "overloaded"
WRONG_CAUSES = {
    "wrong_clock",
    "peer_clock",
    "no_majority",
    "partitioned",
    "convicted",
    "disk_stalled",
    "voter_disk",
}


@dataclass
class Phase:
    """What was measured before or during the limit."""

    rates: dict[str, float]
    # The share of a core that the slow node used.
    share: float
    # For each node, the latest message of each code of a problem in `status`.
    problems: dict[str, dict[str, str]]
    leader: str | None


@dataclass
class Report:
    slow: str
    limit: str
    before: Phase
    during: Phase
    errors: dict[str, int]
    catch_up_s: float | None
    checks: dict[str, bool] = field(default_factory=dict)


def start_mesh(binary: Path, logs: Path, stack: ExitStack) -> dict[str, Node]:
    home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    logs.mkdir(parents=True, exist_ok=True)
    nodes: dict[str, Node] = {}
    for number in range(NODES):
        name = f"node{number}"
        log = logs / f"{name}.log"
        log.write_text("")
        node = Node(binary, home / name, env=environment_in(home), log=log)
        stack.enter_context(node)
        words = ["join", nodes["node0"].json("invite")["invitation"]] if nodes else ["up"]
        node.start(*words, "--name", name, "--bind", "127.0.0.1:0")
        nodes[name] = node
    require("the mesh has its voters", lambda: len(roles(nodes)["follower"]) == VOTERS - 1)
    return nodes


def roles(nodes: dict[str, Node]) -> dict[str, list[str]]:
    group = ask(next(iter(nodes.values())), "GET", "leaders")[0]
    return {
        "leader": [group.get("leader")],
        "follower": [name for name in group["voters"] if name != group.get("leader")],
        "member": [name for name in nodes if name not in group["voters"]],
    }


def problems_of(node: Node) -> dict[str, str]:
    code, status = node.request("GET", "status", None, REQUEST_TIMEOUT)
    if code != "ok":
        return {code: f"`status` has failed: {status}"}
    return {problem["code"]: problem["message"] for problem in status["problems"]}


def measure(nodes: dict[str, Node], load: Load, seconds: int) -> Phase:
    pid = nodes[load.slow].process.pid
    first, used, began = load.completed(), cpu.cpu_seconds(pid), time.monotonic()
    problems: dict[str, dict[str, str]] = {name: {} for name in nodes}
    while (left := began + seconds - time.monotonic()) > 0:
        time.sleep(min(left, STATUS_EVERY))
        for name, node in nodes.items():
            problems[name] |= problems_of(node)

    last, took = load.completed(), time.monotonic() - began
    return Phase(
        rates={kind: (last[kind] - first[kind]) / took for kind in last},
        share=(cpu.cpu_seconds(pid) - used) / took,
        problems=problems,
        leader=roles(load.nodes)["leader"][0],
    )


def catch_up(nodes: dict[str, Node], load: Load) -> float | None:
    """Ends the load. Returns the seconds until nothing is missing and no node shows a problem."""
    began = time.monotonic()
    load.stop()
    received: set[str] = set()

    def has_caught_up() -> bool:
        while ids := read_inbox(nodes[load.slow]):
            received.update(ids)
        if len(received) < load.counts["sent_to_slow"]:
            return False
        digests = [ask(node, "GET", "digest") for node in nodes.values()]
        return digests.count(digests[0]) == NODES and not any(map(problems_of, nodes.values()))

    return time.monotonic() - began if until(has_caught_up, CATCH_UP, 0.5) else None


def run(options: argparse.Namespace, stack: ExitStack) -> Report:
    nodes = start_mesh(options.binary.resolve(), options.logs, stack)
    slow = roles(nodes)[options.role][0]
    load = Load({name: node for name, node in nodes.items() if name != slow}, slow)
    stack.callback(load.stop)
    load.start(options.writes, options.messages, options.tasks)
    time.sleep(WARM_UP)
    before = measure(nodes, load, options.before)
    if slow not in roles(nodes)[options.role]:
        raise Failed(f"{slow} lost its role before the limit began; lower the rates")

    share = options.share or max(cpu.MIN_SHARE, before.share * PART_OF_NEED)
    with cpu.limited(nodes[slow].process.pid, share, use_signals=options.signals) as method:
        during = measure(nodes, load, options.seconds)
    took = catch_up(nodes, load)
    return Report(
        slow, f"{share:.1%} of a core, by {method}", before, during, dict(load.errors), took
    )


def check(report: Report) -> dict[str, bool]:
    checks = {}
    for kind, before in report.before.rates.items():
        kept = report.during.rates[kind] / before if before else 0
        checks[f"the others keep {kept:.0%} of their rate of {kind}"] = kept >= MIN_RATE

    problems = report.during.problems
    overloaded = [name for name, codes in problems.items() if TRUE_CAUSE in codes]
    checks[f"{report.slow} alone reports `{TRUE_CAUSE}`: {overloaded}"] = overloaded == [
        report.slow
    ]
    wrong = sorted(WRONG_CAUSES & {code for codes in problems.values() for code in codes})
    checks[f"no node reports a wrong cause: {wrong}"] = not wrong
    took = report.catch_up_s
    checks[f"it catches up within {CATCH_UP} s"] = took is not None and took <= CATCH_UP
    return checks


def show(report: Report) -> None:
    print(f"{report.slow} was limited to {report.limit}")
    for title, phase in (("before", report.before), ("during", report.during)):
        rates = ", ".join(f"{rate:.1f} {kind}" for kind, rate in phase.rates.items())
        print(f"{title}: {rates} a second; it used {phase.share:.1%}; {phase.leader} leads")
        for name, problems in phase.problems.items():
            for code, message in (problems or {"status": "no problem"}).items():
                print(f"  {name}: {code}: {message}")
    for error, count in report.errors.items():
        print(f"{count} x {error}")
    if report.catch_up_s is not None:
        print(f"caught up after {report.catch_up_s:.1f} s")
    for text, is_kept in report.checks.items():
        print("ok    " if is_kept else "FAILED", text)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m labs.bench.slow_node", description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--role", choices=["member", "follower", "leader"], default="follower")
    parser.add_argument("--share", type=float, help="of a core (default: a fifth of what it used)")
    parser.add_argument("--signals", action="store_true", help="use SIGSTOP, and never a cgroup")
    parser.add_argument("--before", type=at_least(1), default=30, help="seconds without the limit")
    parser.add_argument("--seconds", type=at_least(1), default=120, help="with the limit")
    for kind, rate in (("writes", 1000), ("messages", 40), ("tasks", 10)):
        parser.add_argument(
            f"--{kind}", type=positive, default=rate, help=f"a second (default: {rate})"
        )
    parser.add_argument("--logs", type=Path, default=Path("target/slow-node"))
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    options = parser.parse_args()
    if options.share is not None and not cpu.MIN_SHARE <= options.share < 1:
        parser.error(f"--share has to be at least {cpu.MIN_SHARE}, and less than 1")
    return options


def main() -> int:
    options = parse()
    # The nodes and the cgroup are removed after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with ExitStack() as stack:
            report = run(options, stack)
    except (Failed, OSError) as error:
        sys.exit(f"the run ended early: {error}; the logs are in {options.logs}")

    report.checks = check(report)
    if options.output == "json":
        print(json.dumps(asdict(report)))
    else:
        show(report)
    return 0 if all(report.checks.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
