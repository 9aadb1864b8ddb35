"""A machine with one node, used through the command line as a person would."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

from .wiring import Box, run

# How long a command may take.
LONGEST_COMMAND = 60


class Machine(Box):
    def __init__(self, name: str, binary: Path, logs: Path) -> None:
        super().__init__(name)
        self.binary = binary
        self.log = logs / f"{name}.log"
        self.home = Path(f"/run/home-{name}")
        self.home.mkdir(mode=0o700)
        # The variables of the real machine, its proxy above all, stay outside.
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(self.home)}
        self.variables["XDG_RUNTIME_DIR"] = str(self.home)
        # Further options of the first start.
        self.options: list[str] = []
        # What the last start has printed.
        self.greeting: dict[str, Any] = {}
        self._node: subprocess.Popen[str] | None = None

    def _line(self, *words: str) -> list[str]:
        return [*self.enter, str(self.binary), *words]

    def start(self, *words: str) -> str | None:
        """Runs `up` or `join` until the node is a member. Returns the error, if there is one."""
        with open(self.log, "a") as log:
            # Linux shares the processor among sessions, and a node stands for a machine.
            self._node = subprocess.Popen(
                self._line(*words, "-o", "json"),
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        assert self._node.stdout
        if line := self._node.stdout.readline():
            self.greeting = json.loads(line)
            return None
        self._node.wait()
        return self.log.read_text().splitlines()[-1]

    def found(self) -> str | None:
        return self.start("up", "--name", self.name, *self.options)

    def join(self, invitation: str) -> str | None:
        return self.start("join", invitation, "--name", self.name, *self.options)

    def invite(self) -> str:
        return self.run("invite").stdout.strip()

    def send(self, number: signal.Signals) -> None:
        assert self._node
        self._node.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        assert self._node
        self.send(number)
        self._node.wait(LONGEST_COMMAND)

    def run(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                self._line(*words),
                env=self.variables,
                input=text,
                capture_output=True,
                text=True,
                timeout=LONGEST_COMMAND,
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(words, 1, "", f"no end in {LONGEST_COMMAND} s")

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
