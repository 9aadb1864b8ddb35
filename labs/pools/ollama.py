"""Calls a pool of two Ollama servers, of which the nearer one first lacks the model, and later is
paused. Each time, 90 of 100 calls have to succeed without a retry, and the server has to return.

usage: python -m labs.pools.ollama BINARY MODEL.gguf

It needs `ollama` in the PATH, and runs in a network namespace that has only loopback.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from labs.harness.namespaces import UNSHARE, obstacle
from labs.harness.node import Node, environment_in
from labs.harness.waiting import require

# It is installed only for this lab, so the check of the types does not find it.
openai = importlib.import_module("openai")

CALLS = 100
MIN_SUCCEEDED = 90
CALLERS = 4
CALL_TIMEOUT = 30
LOAD_TIMEOUT = 300


class Machine:
    """An Ollama server without a model, and a node that exposes it."""

    def __init__(self, binary: Path, home: Path, port: int, *start: str) -> None:
        home.mkdir()
        self.home = home
        self.url = f"http://127.0.0.1:{port}/"
        self.env = environment_in(home) | {"OLLAMA_HOST": self.url, "OLLAMA_NO_CLOUD": "1"}
        self.server = self.spawn(["ollama", "serve"])
        require("the start of Ollama", lambda: self.ollama("list") == 0)

        self.node = Node(binary, home / "node", env=self.env, log=home / "node.log")
        self.node.start(*start, "--name", home.name, "--bind", "127.0.0.1:0")
        self.spawn(self.node.command("expose", "llm", self.url, "--concurrency", "2"))

    def spawn(self, line: list[str], output: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        """Starts a process, which ends with the namespace."""
        return subprocess.Popen(line, env=self.env, stdout=output, stderr=subprocess.DEVNULL)

    def ollama(self, *words: str) -> int:
        return self.spawn(["ollama", *words]).wait(LOAD_TIMEOUT)

    def load_model(self, model: Path) -> None:
        file = self.home / "Modelfile"
        file.write_text(f"FROM {model}\nPARAMETER num_thread 1\nPARAMETER num_ctx 256\n")
        if self.ollama("create", "smol", "-f", str(file)) or not chat(self.url, 1, LOAD_TIMEOUT):
            raise SystemExit(f"Ollama cannot run {model}")

    def loads(self) -> dict[str, Any]:
        agents = self.node.json("agents")["agents"]
        return {it["address"]: it["load"] for it in agents if it.get("load")}


def chat(url: str, count: int, timeout: float = CALL_TIMEOUT) -> int:
    """Asks `count` times for one token. Returns how many calls have succeeded."""
    client = openai.OpenAI(base_url=f"{url}v1", api_key="none", max_retries=0, timeout=timeout)
    request = {"model": "smol", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
    with client, ThreadPoolExecutor(CALLERS) as threads:
        calls = [threads.submit(client.chat.completions.create, **request) for _ in range(count)]
    return sum(call.exception() is None for call in calls)


def measure(fault: str, near: Machine, url: str) -> None:
    began = time.monotonic()
    succeeded = chat(url, CALLS)
    seconds = round(time.monotonic() - began)
    suspect = near.loads()["llm@near"].get("suspect")
    figures = {"fault": fault, "succeeded": succeeded, "seconds": seconds, "suspect": suspect}
    print(json.dumps(figures), flush=True)
    if succeeded < MIN_SUCCEEDED or not suspect:
        raise SystemExit(1)


def is_used(near: Machine, url: str) -> bool:
    before = near.loads()["llm@near"]
    succeeded = chat(url, CALLERS)
    after = near.loads()["llm@near"]
    return succeeded == CALLERS and after["calls"] > before["calls"] and "suspect" not in after


def run(stack: ExitStack, binary: Path, model: Path) -> None:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    near = Machine(binary, folder / "near", 9001, "up")
    stack.enter_context(near.node)
    far = Machine(binary, folder / "far", 9002, "join", near.node.run("invite").stdout.strip())
    stack.enter_context(far.node)
    far.load_model(model)
    require("both servers", lambda: set(near.loads()) == {"llm@near", "llm@far"})
    reach = near.spawn(near.node.command("reach", "llm", "--pool"), subprocess.PIPE)
    assert reach.stdout
    url = reach.stdout.readline().decode().strip()

    measure("lacks the model", near, url)
    near.load_model(model)
    # Its next trial may be 50 calls away, each of which runs the model.
    require("calls for the server that has got the model", lambda: is_used(near, url), LOAD_TIMEOUT)

    near.server.send_signal(signal.SIGSTOP)
    measure("paused", near, url)
    near.server.send_signal(signal.SIGCONT)
    require("calls for the server that runs again", lambda: is_used(near, url))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path, help="knhk-mesh")
    parser.add_argument("model", type=Path, help="the file that labs.pools.convert writes")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with ExitStack() as stack:
            run(stack, args.binary.resolve(), args.model.resolve())
        return

    if not shutil.which("ollama"):
        parser.error("`ollama` is not in the PATH")
    if why := obstacle(args.binary):
        parser.error(why)
    again = [sys.executable, "-B", "-m", "labs.pools.ollama", *sys.argv[1:], "--inside"]
    line = [*UNSHARE, "--mount-proc", *again]
    raise SystemExit(subprocess.run(line, env={"PATH": os.environ["PATH"]}).returncode)


if __name__ == "__main__":
    main()
