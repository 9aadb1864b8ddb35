"""Runs pyflakes over Python's standard library with `task run` on three nodes, while one worker is
broken, one is killed and one is drained. Fails unless that prints the bytes of a plain loop."""

import argparse
import json
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from labs.harness.waiting import Failed, require

from . import servers

QUEUE = "lint"
RUN_TIMEOUT = 3600
CHECKER = [sys.executable, "-m", "pyflakes"]
BROKEN = ["sh", "-c", "echo 'pyflakes: not found' >&2; exit 127"]


def library(count: int) -> list[str]:
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(str(path) for path in root.rglob("*.py") if "site-packages" not in path.parts)
    if len(files) < count:
        raise SystemExit(f"{root} has only {len(files)} files")
    return files[:count]


def plain_loop(files: list[str]) -> bytes:
    return b"".join(subprocess.run([*CHECKER, file], capture_output=True).stdout for file in files)


def run_on_mesh(binary: str, folder: Path, files: list[str]) -> tuple[bytes, dict[str, Any]]:
    """Returns what `task run` prints, and what happened meanwhile."""
    task = [binary, "task"]
    at_first_node = ["--data-dir", str(folder / "n0")]

    def ask(*words: str) -> Any:  # noqa: ANN401
        return json.loads(subprocess.check_output([*task, *words, *at_first_node, "-o", "json"]))

    def await_busy(name: str, done: int) -> None:
        """Waits until so many tasks are done, and the worker holds one."""

        def is_busy() -> bool:
            if run.poll() is not None:
                raise Failed(f"the run ended with code {run.returncode} before a worker was {name}")
            busy = [one["name"].split("@")[0] for one in ask("workers", QUEUE) if one["tasks"]]
            return name in busy and sum(queue["done"] for queue in ask("list")) >= done

        require(f"{done} tasks are done", is_busy, RUN_TIMEOUT)

    (folder / "list").write_text("".join(f"{file}\n" for file in files))
    with ExitStack() as stack:

        def start(name: str, node: str, command: list[str]) -> subprocess.Popen[bytes]:
            options = ["--as", name, "-j", "2", "-I{}", "--ok-exit", "0,1", "--drain", "30s"]
            words = [QUEUE, *options, "--ttl", "5s", "--", *command, "{}"]
            return stack.enter_context(servers.worker(binary, folder / node, *words))

        start("sound", "n0", CHECKER)
        start("broken", "n1", BROKEN)
        killed, drained = start("killed", "n1", CHECKER), start("drained", "n2", CHECKER)
        began = time.perf_counter()
        command = [*task, "run", QUEUE, "--from", str(folder / "list"), *at_first_node]
        output = stack.enter_context(open(folder / "output", "wb"))
        run = stack.enter_context(subprocess.Popen(command, stdout=output))
        stack.callback(run.kill)
        await_busy("killed", len(files) // 4)
        killed.kill()
        await_busy("drained", len(files) // 2)
        drained.terminate()
        facts: dict[str, Any] = {
            "exit_of_drained": drained.wait(RUN_TIMEOUT),
            "exit_of_run": run.wait(RUN_TIMEOUT),
        }
        facts["run_s"] = round(time.perf_counter() - began, 1)
    histories = (ask("show", QUEUE, one["id"])["history"] for one in ask("list", QUEUE))
    ends = Counter(f"{one['worker']} {one['end']}" for history in histories for one in history)
    return (folder / "output").read_bytes(), facts | {"attempts": dict(sorted(ends.items()))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--files", type=int, default=500, help="how many files are checked")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    if subprocess.run([*CHECKER, "--version"], capture_output=True).returncode:
        parser.error("pyflakes is missing; `make clients-python` installs it")
    files = library(args.files)
    print(f"a plain loop over {len(files)} files, and then the mesh", file=sys.stderr)
    began = time.perf_counter()
    expected = plain_loop(files)
    loop_s = round(time.perf_counter() - began, 1)
    with tempfile.TemporaryDirectory() as name, servers.mesh(args.binary, Path(name), 3):
        printed, facts = run_on_mesh(args.binary, Path(name), files)
    facts = {"files": len(files), "bytes": len(expected), "same": printed == expected} | facts
    facts["loop_s"] = loop_s
    lines = "\n".join(f"{name.replace('_', ' '):<17}{value}" for name, value in facts.items())
    print(json.dumps(facts) if args.output == "json" else lines)
    if printed != expected or facts["exit_of_run"]:
        raise SystemExit("the run has failed, or its output differs from that of the loop")


if __name__ == "__main__":
    main()
