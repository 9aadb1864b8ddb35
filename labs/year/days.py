"""The work of each day, and what every member has to show afterwards."""

from __future__ import annotations

import random
import shutil
import signal
import statistics
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..harness.node import memory_mb
from ..harness.waiting import Failed, require, until
from .machines import Calendar, Machine

# The costs of one day, or their medians in one month.
Costs = dict[str, float]

# Days of each quarter. The deletions of that time keep their slots, so months 3 and 12 are alike.
LAPTOP_OFF = range(20, 41)
RESULTS_KEPT_DAYS = 3
REQUESTS = ["keys?prefix=ci/", "inbox?agent=reader", "files", "agents", "nodes/laptop", "queues"]


def random_text(length: int) -> str:
    return random.randbytes(length // 2).hex()


class Year:
    """Three servers and a laptop. The founder runs all year, and another server restarts daily."""

    def __init__(self, binary: Path, runners: int, *, runners_count_for_ever: bool) -> None:
        self.binary = binary
        self.runners = runners
        self.runners_count_for_ever = runners_count_for_ever
        self.calendar = Calendar()
        names = enumerate(["founder", "restarting", "cleaner", "laptop"], 9000)
        self.online = [Machine(binary, self.calendar, name, port) for port, name in names]
        self.founder, self.restarting, self.cleaner, self.laptop = self.online
        # All keys that do not expire, with their values.
        self.expected: dict[str, str | int] = {}
        self.file = random_text(100_000)

    def begin(self) -> None:
        self.founder.start("up", "--always-on", *self.founder.options)
        invitation = self.founder.ask("POST", "invitations", {"uses": 3})["invitation"]
        for machine in self.online[1:]:
            always_on = [] if machine is self.laptop else ["--always-on"]
            machine.start("join", invitation, *always_on, *machine.options)

        for number in range(1000):
            self.set(self.online[number % 4], f"settings/{number}", random_text(200))
        self.founder.ask("PUT", "files/model", self.file)

    def set(self, machine: Machine, key: str, value: str) -> None:
        machine.ask("PUT", f"keys/{key}", value)
        self.expected[key] = value

    def count(self, machine: Machine, key: str) -> None:
        machine.ask("POST", f"keys/{key}", {"increment": 1})
        self.expected[key] = int(self.expected.get(key, 0)) + 1

    def await_agreement(self, machines: list[Machine]) -> None:
        def agree() -> bool:
            return len({machine.ask("GET", "digest")["root"] for machine in machines}) == 1

        require("the members have the same records", agree, interval=0.03)

    def live(self, day: int) -> Costs:
        """Does the work of one day, and skips the night."""
        if day % 90 == LAPTOP_OFF.start:
            self.online.pop().stop(signal.SIGKILL)
        if day % 90 == LAPTOP_OFF.stop:
            self.laptop.start("up", *self.laptop.options)
            self.online.append(self.laptop)

        self.work_at_servers(day)
        self.restarting.stop(signal.SIGKILL if day % 2 else signal.SIGTERM)
        self.restarting.start("up", *self.restarting.options)
        costs = {"start_ms": self.restarting.cpu_ms(), "join_ms": self.run_runners(day)}
        self.await_agreement(self.online)

        costs["request_ms"] = min(self.time_requests() for _ in range(5))
        costs["memory_mb"] = memory_mb(self.founder.process.pid, "RssAnon")
        costs["disk_mb"] = self.founder.disk_mb()
        costs["records"] = self.founder.ask("GET", "status")["records"]
        self.calendar.skip_day()
        self.check()
        return costs

    def work_at_servers(self, day: int) -> None:
        for machine in self.online:
            self.count(machine, "total")
            entries = [[f"ci/lock/{machine.name}/{day}/{number}", "busy"] for number in range(10)]
            machine.ask("POST", "keys?ttl_ms=1h", {"entries": entries})

        # These agents are killed: nobody renews them, or reads their messages.
        for number in range(2):
            agent = f"agent-{day}-{number}"
            self.founder.ask("PUT", f"agents/{agent}", {"skills": [agent], "ttl_ms": 1000})
        self.cleaner.ask("POST", f"mail/agent-{day}-0@founder", "are you there?")

        self.founder.ask("POST", f"queues/job-{day}", {"tasks": [{"id": "a", "body": "x"}]})
        take = {"nonce": day, "ttl_ms": 60_000, "wait_ms": 20_000}
        task = self.cleaner.ask("POST", f"attempts/job-{day}", take)["task"]
        result = {"action": "finish", "fence": task["fence"], "result": random_text(1000)}
        self.cleaner.ask("POST", f"tasks/job-{day}/a", result)
        # The voters take a skipped night for an outage, during which results do not age.
        self.cleaner.ask("DELETE", f"queues/job-{day - 7}")
        self.cleaner.ask("PUT", f"files/report-{day}?ttl_ms=3d", random_text(20_000))

        self.await_agreement(self.online)
        for key in list(self.expected):
            if key.startswith(f"ci/{day - RESULTS_KEPT_DAYS}/"):
                self.cleaner.ask("DELETE", f"keys/{key}")
                del self.expected[key]

    def run_runners(self, day: int) -> float:
        """Returns the median CPU time of their joins. Every third runner is killed."""
        terms = {"ephemeral": True, "uses": self.runners}
        invitation = self.founder.ask("POST", "invitations", terms)["invitation"]
        names = [f"runner-{day}-{number}" for number in range(self.runners)]
        runners = [Machine(self.binary, self.calendar, name) for name in names]

        def join(runner: Machine) -> float:
            runner.start("join", invitation, *runner.options)
            return runner.cpu_ms()

        with ThreadPoolExecutor(4) as threads:
            joins = list(threads.map(join, runners))

        for runner in runners:
            runner.ask("PUT", f"keys/log/{runner.name}?ttl_ms=1h", random_text(4000))
            self.set(runner, f"ci/{day}/{runner.name}", "passed")
            self.set(runner, "ci/last-day", str(day))
            self.count(runner, "total" if self.runners_count_for_ever else f"ci/{day}/builds")
        runners[1].ask("PUT", f"files/artifact-{day}?ttl_ms=3d", random_text(20_000))
        self.await_agreement([self.founder, *runners])

        for number, runner in enumerate(runners):
            runner.process.send_signal(signal.SIGTERM if number % 3 else signal.SIGKILL)
        for runner in runners:
            runner.wait()
            shutil.rmtree(runner.home)
        return statistics.median(joins)

    def time_requests(self) -> float:
        before = self.founder.cpu_ms()
        for path in REQUESTS:
            self.founder.ask("GET", path)
        return (self.founder.cpu_ms() - before) / len(REQUESTS)

    def check(self) -> None:
        for machine in self.online:
            shown = {item["key"]: item["value"] for item in machine.ask("GET", "keys")}
            keys = sorted(shown | self.expected)
            if wrong := [key for key in keys if shown.get(key) != self.expected.get(key)]:
                raise Failed(f"{machine.name} is wrong about {len(wrong)} keys: {wrong[:5]}")

    def problems(self) -> list[str]:
        found = []
        for machine in self.online:
            problems = machine.ask("GET", "status")["problems"]
            found += [f"{machine.name}: {problem}" for problem in problems]
        return found

    def end(self) -> list[str]:
        """Returns what is wrong."""
        until(lambda: not self.problems())
        copy = self.cleaner.home / "model"
        self.cleaner.json("file", "get", "model", copy)
        return self.problems() + ([] if copy.read_text() == self.file else ["a file has changed"])
