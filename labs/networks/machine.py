"""A machine with one node, used through the command line as a person would."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path
from typing import Any

from labs.harness.node import Node, environment_in
from labs.harness.waiting import Failed
from labs.harness.wiring import Box, run

# How many seconds a command may take. A start may take longer, because `join` tries each address.
COMMAND_TIMEOUT = 60
START_TIMEOUT = 300


class Machine(Box):
    def __init__(self, name: str, binary: Path, logs: Path) -> None:
        super().__init__(name)
        self.binary = binary
        self.log = logs / f"{name}.log"
        self.home = Path(f"/run/home-{name}")
        self.home.mkdir(mode=0o700)
        self.variables = environment_in(self.home)
        # Further options of the first start.
        self.options: list[str] = []
        # What the last start has printed.
        self.greeting: dict[str, Any] = {}
        self._started = self._node(START_TIMEOUT)

    def _node(self, timeout: float) -> Node:
        """The node with the variables and host names that the machine has now."""
        return Node(
            self.binary, env=self.variables, enter=self.enter, log=self.log, timeout=timeout
        )

    def start(self, *words: str) -> str | None:
        """Runs `up` or `join` until the node is a member. Returns the error, if there is one."""
        self._started = self._node(START_TIMEOUT)
        try:
            self.greeting = self._started.start(*words)
        except Failed as error:
            return str(error)
        return None

    def found(self) -> str | None:
        return self.start("up", "--name", self.name, *self.options)

    def join(self, invitation: str) -> str | None:
        return self.start("join", invitation, "--name", self.name, *self.options)

    def invite(self) -> str:
        return self.run("invite").stdout.strip()

    def send(self, number: signal.Signals) -> None:
        self._started.process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        self.send(number)
        self._started.process.wait(COMMAND_TIMEOUT)

    def run(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        return self._node(COMMAND_TIMEOUT).run(*words, text=text)

    def read(self, *words: str) -> Any:  # noqa: ANN401
        """The JSON that a command prints; an empty object if it fails."""
        ended = self.run(*words, "-o", "json")
        return {} if ended.returncode else json.loads(ended.stdout)

    def connections(self) -> int:
        """How many TCP connections the machine has."""
        return len(run([*self.enter, "ss", "-Htn", "state", "established"]).splitlines())

    def sees(self, other: Machine) -> bool:
        others = self.read("status").get("others", [])
        return any(one["name"] == other.name and one["state"] == "here" for one in others)
