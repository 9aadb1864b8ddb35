"""A member of the mesh, whose requests and outages are recorded in the history."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from labs.harness import node as harness
from labs.harness.waiting import TIMEOUT, Failed, require

from .history import Call, History, Span, now
from .machines import Machine

# How many seconds a request may take.
REQUEST_TIMEOUT = 4.0


@dataclass
class Setting:
    """What all nodes of a run share."""

    binary: Path
    logs: Path
    # Variables with configuration keys.
    variables: dict[str, str] = field(default_factory=dict)
    history: History = field(default_factory=History)


class Node(harness.Node):
    def __init__(self, name: str, machine: Machine, setting: Setting) -> None:
        self.folder = machine.disk.folder / name
        user = harness.environment_in(Path("/run")) | {"XDG_DATA_HOME": "/run"}
        super().__init__(
            setting.binary,
            self.folder,
            env=user | machine.env | setting.variables,
            enter=machine.enter,
            log=setting.logs / f"{name}.log",
            timeout=2 * TIMEOUT,
        )
        self.name = name
        self.machine = machine
        self.setting = setting
        self.history = setting.history
        # These end the clients that write, and those that only read.
        self.quiet = threading.Event()
        self.gone = threading.Event()
        self.writers: list[threading.Thread] = []
        self.spawned: list[subprocess.Popen[bytes]] = []
        self.can_invite = False
        self._outage: Span | None = None

    @property
    def is_guest(self) -> bool:
        return self.name.startswith("guest")

    def begin_start(self, *words: str) -> None:
        self.launch(*(words or ["up"]), "--name", self.name)

    def await_start(self) -> None:
        def answers() -> bool:
            if self.process.poll() is not None:
                said = " ".join(self.log.read_text().splitlines()[-3:])
                raise Failed(f"{self.name} does not start: {said}")
            return self.ask("GET", "digest")[0] == "ok"

        require(f"{self.name} starts", answers)
        # Otherwise the faults of the disk would silently have no effect.
        require(f"{self.name} syncs through the shared C library", lambda: self.machine.disk.syncs)
        self._end_outage()

    def spawn(self, log: str, words: list[str], command: list[str]) -> subprocess.Popen[bytes]:
        """Starts a command of the binary for this node, with `command` after its `--`."""
        with open(self.setting.logs / f"{log}.log", "ab") as out:
            process = subprocess.Popen(
                [*self.command(*words), "--", *command],
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
            )
        self.spawned.append(process)
        return process

    def send(self, number: signal.Signals) -> None:
        if self.process.poll() is not None:
            code = self.process.returncode
            self.history.mishaps.append(f"{self.name} ended by itself with code {code}")
        if number != signal.SIGCONT:
            self.begin_outage()
        self.process.send_signal(number)
        if number == signal.SIGCONT:
            self._end_outage()

    def await_end(self) -> None:
        self.process.wait(TIMEOUT)

    def begin_outage(self) -> None:
        self._outage = Span("outage", [self.name], now())
        self.history.outages.append(self._outage)

    def _end_outage(self) -> None:
        if self._outage:
            self._outage.ended = now()
            self._outage = None

    def stop_writers(self) -> None:
        self.quiet.set()
        for thread in self.writers:
            thread.join()

    def ask(
        self, method: str, path: str, body: object = None, timeout: float = REQUEST_TIMEOUT
    ) -> tuple[str, Any]:
        return self.request(method, path, body, timeout)

    def read(self, path: str, timeout: float = REQUEST_TIMEOUT) -> Any:  # noqa: ANN401
        """The JSON at `path`; `None` after an error."""
        code, answer = self.ask("GET", path, timeout=timeout)
        return answer if code == "ok" else None

    def group(self, timeout: float = REQUEST_TIMEOUT) -> dict[str, Any]:
        """The leaders of the mesh as this node sees them; empty after an error."""
        return next(iter(self.read("leaders", timeout) or []), {})

    def invite(self, *options: str) -> str:
        return str(self.json("invite", *options)["invitation"])

    def put_file(self, name: str, mib: int) -> subprocess.Popen[bytes]:
        """Starts a `file put` of random bytes, whose standard output has its JSON."""
        source = Path(f"/run/source-{self.name}")
        source.unlink(missing_ok=True)
        source.write_bytes(os.urandom(mib << 20))
        line = self.command("file", "put", name, source, "-o", "json")
        with open(self.setting.logs / "files.log", "ab") as log:
            return subprocess.Popen(line, env=self.env, stdout=subprocess.PIPE, stderr=log)

    def call(
        self,
        op: str,
        request: str,
        body: object = None,
        *,
        name: str = "",
        token: int = 0,
        ttl: float = 0,
        timeout: float = REQUEST_TIMEOUT,
    ) -> Call:
        """Makes a request such as `PUT keys/a`, and adds it to the history."""
        method, path = request.split()
        began = now()
        code, answer = self.ask(method, path, body, timeout)
        call = Call(op, self.name, began, now(), code, answer, name, token, ttl)
        self.history.calls.append(call)
        return call
