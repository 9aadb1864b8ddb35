"""A node as a child process: its start and stop, its commands, and its control socket."""

from __future__ import annotations

import http.client
import json
import os
import select
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from .waiting import TIMEOUT, Failed


def environment_in(home: Path, path: str | Path | None = None) -> dict[str, str]:
    """The variables of a new user. Those of this machine, such as its proxy, are left out."""
    programs = str(path or os.environ["PATH"])
    return {"PATH": programs, "HOME": str(home), "XDG_RUNTIME_DIR": str(home)}


def memory_mb(pid: int, field: str) -> float:
    """A figure of Linux about a process: `VmRSS` is its resident memory, and `VmHWM` the peak."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split(f"{field}:")[1].split()[0]) * 1024 / 1e6


class Connection(http.client.HTTPConnection):
    """HTTP on a Unix socket. It connects at once, so `OSError` here means that nothing was sent."""

    def __init__(self, path: str | Path, timeout: float | None) -> None:
        super().__init__("node")
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(timeout)
        try:
            self.sock.connect(str(path))
        except OSError:
            self.close()
            raise


class Node:
    """One node, which can be started again. As a context manager, it is killed at the end.

    Without `data_dir`, the node and its commands find their folder through `env`. `enter` is a
    command that runs them in a namespace. `timeout` limits each command, start and stop.
    """

    def __init__(
        self,
        binary: str | Path,
        data_dir: Path | None = None,
        *,
        env: dict[str, str] | None = None,
        enter: Sequence[str] = (),
        log: Path = Path(os.devnull),
        timeout: float = TIMEOUT,
    ) -> None:
        self.binary = Path(binary)
        self._data_dir = data_dir
        self.env = dict(os.environ) if env is None else env
        self.enter = list(enter)
        self.log = log
        self.timeout = timeout
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        if self._process:
            self.stop(signal.SIGKILL)

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """The process of the latest start."""
        assert self._process, "the node has not been started"
        return self._process

    def command(self, *words: str | Path) -> list[str]:
        """The command line of `knhk-mesh WORDS` for this node. `--` may follow it."""
        folder = ["--data-dir", str(self._data_dir)] if self._data_dir else []
        return [*self.enter, str(self.binary), *map(str, words), *folder]

    def launch(
        self, *words: str, stdout: int | None = None, prepare: Callable[[], None] | None = None
    ) -> None:
        """Starts `up` or `join`, and does not wait. `prepare` runs first, in the new process."""
        with open(self.log, "ab") as log:
            self._process = subprocess.Popen(
                self.command(*words),
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
                preexec_fn=prepare,
                # Linux shares the processor among sessions, and a namespace stands for a machine.
                # Labs pause only such nodes, which therefore need their own process group too.
                start_new_session=bool(self.enter),
            )

    def start(self, *words: str, prepare: Callable[[], None] | None = None) -> dict[str, Any]:
        """Starts `up` or `join`, and returns the JSON that it prints once the node is a member.

        Raises `Failed` with the last line of the log if the process ends instead.
        """
        self.launch(*words, "-o", "json", stdout=subprocess.PIPE, prepare=prepare)
        output = self.process.stdout
        assert output
        if not select.select([output], [], [], self.timeout)[0]:
            self.stop(signal.SIGKILL)
            raise Failed(f"`{words[0]}` has printed nothing within {self.timeout:.0f} s")
        if line := output.readline():
            return dict(json.loads(line))
        code = self.wait()
        lines = self.log.read_text().splitlines()
        raise Failed(lines[-1] if lines else f"`{words[0]}` has ended with code {code}")

    def wait(self) -> int:
        """Waits for the end of the process, and returns its exit code."""
        return self.process.wait(self.timeout)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(number)
        self.wait()

    def run(self, *words: str | Path, text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command with `text` as its input. A timeout counts as the exit code 1."""
        line = self.command(*words)
        try:
            return subprocess.run(
                line, env=self.env, input=text, capture_output=True, text=True, timeout=self.timeout
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(line, 1, "", f"no end in {self.timeout:.0f} s")

    def json(self, *words: str | Path) -> Any:  # noqa: ANN401
        """The JSON that a command prints. Raises `Failed` if the command fails."""
        ended = self.run(*words, "-o", "json")
        if ended.returncode:
            raise Failed(f"`{words[0]}` has failed: {ended.stderr.strip()}")
        return json.loads(ended.stdout)

    def connect(self, timeout: float | None) -> Connection:
        assert self._data_dir, "the socket is in the data folder"
        return Connection(self._data_dir / "control.sock", timeout)

    def request(self, method: str, path: str, body: object, timeout: float) -> tuple[str, Any]:
        """Sends a request for `/v1/PATH`. Returns `ok` and the answer, or an error's code and text.

        Two codes are not the node's: `off` means that the request was not sent, and `no_answer`
        that it may have had an effect.
        """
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
