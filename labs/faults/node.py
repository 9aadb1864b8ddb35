"""One member: its process, its commands and its socket."""

from __future__ import annotations

import http.client
import json
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .history import Call, History, Span, now
from .machines import PORT, Machine

# How long a request may take, and how long a command, a start or a stop.
ANSWER_WITHIN = 4.0
PATIENCE = 45.0


def until(condition: Callable[[], object], seconds: float = PATIENCE) -> bool:
    end = now() + seconds
    while not condition():
        if now() > end:
            return False
        time.sleep(0.2)
    return True


@dataclass
class Setting:
    """What all nodes of a run share."""

    binary: Path
    environment: dict[str, str]
    logs: Path
    history: History


class Node:
    def __init__(self, name: str, machine: Machine, setting: Setting) -> None:
        self.name = name
        self.machine = machine
        self.setting = setting
        self.history = setting.history
        self.folder = machine.disk / name
        # These end the clients that write, and those that only read.
        self.quiet = threading.Event()
        self.gone = threading.Event()
        self.writers: list[threading.Thread] = []
        self._process: subprocess.Popen[bytes] | None = None
        self._outage: Span | None = None

    @property
    def is_guest(self) -> bool:
        return self.name.startswith("guest")

    def _command(self, *words: str) -> list[str]:
        binary = str(self.setting.binary)
        return [*self.machine.enter.split(), binary, *words, "--data-dir", str(self.folder)]

    def start(self, invitation: str | None = None) -> None:
        verb = ["join", invitation] if invitation else ["up"]
        line = self._command(*verb, "--name", self.name, "--bind", f"{self.machine.address}:{PORT}")
        with open(self.setting.logs / f"{self.name}.log", "ab") as log:
            # Linux shares the processor among sessions, and a node stands for a machine.
            self._process = subprocess.Popen(
                line,
                env=self.setting.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def await_start(self) -> None:
        if not until(lambda: self.ask("GET", "digest")[0] == "ok"):
            raise RuntimeError(f"{self.name} does not start")
        self._end_outage()

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command of the binary for this node."""
        return subprocess.run(
            self._command(*words),
            env=self.setting.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE,
        )

    def spawn(self, log: str, words: list[str], command: list[str]) -> subprocess.Popen[bytes]:
        """Starts a command of the binary for this node, with `command` after its `--`."""
        with open(self.setting.logs / f"{log}.log", "ab") as out:
            return subprocess.Popen(
                [*self._command(*words), "--", *command],
                env=self.setting.environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
            )

    def send(self, number: signal.Signals) -> None:
        assert self._process
        if self._process.poll() is not None:
            code = self._process.returncode
            self.history.mishaps.append(f"{self.name} ended by itself with code {code}")
        if number != signal.SIGCONT:
            self.begin_outage()
        self._process.send_signal(number)
        if number == signal.SIGCONT:
            self._end_outage()

    def await_end(self) -> None:
        assert self._process
        self._process.wait(PATIENCE)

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

    def connect(self, timeout: float | None) -> http.client.HTTPConnection:
        stream = socket.socket(socket.AF_UNIX)
        stream.settimeout(timeout)
        try:
            stream.connect(str(self.folder / "control.sock"))
        except OSError:
            stream.close()
            raise
        connection = http.client.HTTPConnection("node")
        connection.sock = stream
        return connection

    def ask(
        self, method: str, path: str, body: object = None, timeout: float = ANSWER_WITHIN
    ) -> tuple[str, Any]:
        """Returns the code as in `Call`, and the answer or the message of the error."""
        try:
            connection = self.connect(timeout)
        except OSError:
            return "off", None
        try:
            text = body if body is None or isinstance(body, str) else json.dumps(body)
            connection.request(method, f"/v1/{path}", text)
            response = connection.getresponse()
            answer = json.load(response)
        except (OSError, http.client.HTTPException, ValueError):
            return "no_answer", None
        finally:
            connection.close()
        if response.status == http.HTTPStatus.OK:
            return "ok", answer
        return answer["error"]["code"], answer["error"]["message"]

    def read(self, path: str, timeout: float = ANSWER_WITHIN) -> Any:  # noqa: ANN401
        """The JSON at `path`; `None` after an error."""
        code, answer = self.ask("GET", path, timeout=timeout)
        return answer if code == "ok" else None

    def call(
        self,
        op: str,
        request: str,
        body: object = None,
        *,
        name: str = "",
        token: int = 0,
        ttl: float = 0,
    ) -> Call:
        """Makes a request such as `PUT keys/a`, and adds it to the history."""
        method, path = request.split()
        began = now()
        code, answer = self.ask(method, path, body)
        call = Call(op, self.name, began, now(), code, answer, name, token, ttl)
        self.history.calls.append(call)
        return call
