"""Moves a large file between real processes, with crashes and a holder that sends wrong bytes.

usage: python3 -m labs.bench.clients.files BINARY [MIB]

The plain quinn stream is the program `examples/quinn_stream` beside BINARY, or $QUINN_STREAM. The
folder of temporary files needs space for five times the size. The exit code is 1 if a check fails;
the speed is only reported. Needs Linux, and `unshare` for the full disk.
"""

import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from labs.harness.node import memory_mb
from labs.harness.waiting import require

from .servers import TIMEOUT, LoopbackNode

MIB = 1 << 20
MAX_GROWTH_MB = 64
failures: list[str] = []


def report(what: str, result: str, holds: bool | None = None) -> None:
    verdict = {None: "", True: "ok", False: "FAIL"}[holds]
    print(f"{verdict:4} {what:54} {result}", flush=True)
    failures.extend([what] if holds is False else [])


# Some conditions hold only in the middle of a transfer, so they are polled often.
wait_for = partial(require, seconds=TIMEOUT, interval=0.005)


def digest(path: Path) -> str:
    hasher = hashlib.sha256()
    with path.open("rb") as file:
        while piece := file.read(MIB):
            hasher.update(piece)
    return hasher.hexdigest()


def written(folder: Path, pattern: str) -> int:
    with suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in folder.glob(pattern))
    return 0


class Node(LoopbackNode):
    @property
    def store(self) -> Path:
        """The folder of its copies of files."""
        return self.folder / "files/mesh"

    def start_with_quota(self, *verb: str, mib: int) -> dict[str, Any]:
        """Without a verb, it starts again as it was."""
        self.env["KNHK_MESH_STORAGE__FILE_QUOTA_MIB"] = str(mib)
        return self.start(*verb, *self.options) if verb else self.start("up")

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def memory(self, field: str) -> float:
        return memory_mb(self.process.pid, field)

    def reset_peak(self) -> float:
        with suppress(OSError):
            Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")
        return self.memory("VmRSS")

    def sees(self, count: int) -> bool:
        return bool(self.json("status")["links"] >= count)


class Claims:
    """Takes and releases claims at some nodes, one after the other, until the block ends."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.ended = nodes, threading.Event()
        self.times: list[float] = []
        self.failed = 0
        self.thread = threading.Thread(target=self.run)

    def run(self) -> None:
        while not self.ended.wait(0.05):
            node, begun = self.nodes[len(self.times) % len(self.nodes)], time.monotonic()
            command = [*node.command("claim", f"task/{len(self.times)}"), "--", "true"]
            self.failed += subprocess.run(command, timeout=TIMEOUT).returncode != 0
            self.times.append(time.monotonic() - begun)

    def __enter__(self) -> None:
        self.thread.start()

    def __exit__(self, *_: object) -> None:
        self.ended.set()
        self.thread.join()
        slowest = f"the slowest command took {max(self.times, default=0):.2f} s"
        result = f"{self.failed} of {len(self.times)}; {slowest}"
        report("claims that failed meanwhile", result, self.failed == 0 and bool(self.times))


def timed(command: list[str], mib: int) -> float:
    begun = time.monotonic()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT)
    return mib / (time.monotonic() - begun)


def measure(nodes: list[Node], source: Path, out: Path, mib: int) -> None:
    ada, _, eve = nodes
    before = [node.reset_peak() for node in nodes]
    with Claims(nodes):
        speed = timed(ada.command("file", "put", "big", source), mib)
        report("put, until both copies are on disk", f"{speed:.0f} MiB/s")
        speed = timed(eve.command("file", "get", "big", out), mib)
        report("get from another node onto the disk", f"{speed:.0f} MiB/s")
    for node, start in zip(nodes, before, strict=True):
        growth = node.memory("VmHWM") - start
        report(f"memory growth of {node.folder.name}", f"{growth:.1f} MB", growth <= MAX_GROWTH_MB)
    beside = Path(ada.binary).parent / "examples/quinn_stream"
    quinn = [os.environ.get("QUINN_STREAM") or str(beside), str(mib)]
    get = eve.command("file", "get", "big", "-")
    runs = [
        (timed(get, mib), float(subprocess.check_output(quinn, timeout=TIMEOUT))) for _ in range(3)
    ]
    ours, plain = (sorted(speeds)[1] for speeds in zip(*runs, strict=True))
    report("get from another node into a pipe, median of 3", f"{ours:.0f} MiB/s")
    report("plain quinn stream, median of 3", f"{plain:.0f} MiB/s")
    report("their ratio (the goal is 0.5)", f"{ours / plain:.2f}")
    peers = [peer for node in nodes for peer in node.json("peers")]
    least = min(peer["reputation"] for peer in peers if peer["reputation"] is not None)
    report("lowest reputation", f"{least}", least >= 1)


def full_disk(node: Node, folder: Path, mib: int) -> None:
    folder.mkdir()
    script = f'mount -t tmpfs -o size={mib // 4}m none "$0" && "$@" 2>&1; ls -A "$0"'
    get = node.command("file", "get", "big", folder / "out")
    command = ["unshare", "-rm", "sh", "-c", script, str(folder), *get]
    lines = subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT
    ).stdout.splitlines()
    is_clear = len(lines) == 2 and "No space left" in lines[0]
    report("a full disk: an error, and no file left", " ".join(lines[:1]), is_clear)


def run(binary: str, root: Path, mib: int, stack: ExitStack) -> None:
    source, out, size, quota = root / "in", root / "out", mib * MIB, 3 * mib
    with source.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(mib))
    wanted = digest(source)
    ada, bob, eve, jim = (Node(stack, binary, root / name) for name in ("ada", "bob", "eve", "jim"))
    invitation = bob.start_with_quota("up", mib=quota)["invitation"]
    ada.start_with_quota("join", invitation, mib=quota)
    # It holds nothing, so each of its reads comes from another process.
    eve.start_with_quota("join", invitation, mib=0)
    wait_for("three voters", lambda: len(bob.json("leaders")[0]["voters"]) == 3 and ada.sees(2))

    def arrives(what: str, note: str = "", holds: bool = True) -> None:
        is_intact = digest(out) == wanted
        report(what, ("intact" if is_intact else "DAMAGED") + note, is_intact and holds)
        out.unlink()

    measure([ada, bob, eve], source, out, mib)
    arrives("the file")
    source.unlink()
    full_disk(eve, root / "small", mib)

    get = subprocess.Popen(eve.command("file", "get", "big", out), stderr=subprocess.DEVNULL)
    wait_for("a quarter", lambda: written(root, ".*.part") >= size // 4)
    eve.kill()
    get.kill()
    get.wait(TIMEOUT)
    eve.start_with_quota(mib=0)
    wait_for("its links", lambda: eve.sees(2))
    at = eve.json("file", "get", "big", out)["resumed_at"]
    arrives("after kill -9 of the command and its node", f", resumed at {at >> 20} MiB", at > 0)

    for holder in (ada, bob):
        with next(holder.store.glob(f"*-{size}")).open("r+b") as copy:
            copy.seek(size // 4 if holder is ada else size // 2)
            copy.write(bytes(size // 4))
    eve.json("file", "get", "big", out)
    arrives("with wrong bytes in another quarter at each holder")
    for holder in (ada, bob):
        subprocess.run(
            holder.command("file", "get", "big", os.devnull), check=True, timeout=TIMEOUT
        )
        wait_for("the repair", lambda: not any(holder.store.glob("*.part")))  # noqa: B023
    is_mended = all(digest(next(one.store.glob(f"*-{size}"))) == wanted for one in (ada, bob))
    report("the holders mend their copies", "", is_mended)

    get = subprocess.Popen(eve.command("file", "get", "big", out))
    wait_for("a quarter", lambda: written(root, ".*.part") >= size // 4)
    ada.kill()
    shutil.rmtree(ada.folder)
    arrives("with its author destroyed in the middle", holds=get.wait(TIMEOUT) == 0)
    eve.json("file", "get", "big", out)
    arrives("after its author was destroyed")

    jim.start_with_quota("join", bob.json("invite")["invitation"], mib=quota)
    wait_for("retire", lambda: bob.run("retire", "ada").returncode == 0)
    wait_for("a quarter of a new copy", lambda: written(jim.store, "*.part") >= size // 4)
    jim.kill()
    at = written(jim.store, "*.part")
    jim.start_with_quota(mib=quota)
    wait_for("the new copy", lambda: written(jim.store, f"*-{size}"))
    bob.kill()
    jim.json("file", "get", "big", out)
    arrives("from a new copy, with kill -9 while it was made", f", killed at {at >> 20} MiB")


def main() -> None:
    if len(sys.argv) not in (2, 3):
        raise SystemExit(__doc__)
    mib = int(sys.argv[2]) if len(sys.argv) == 3 else 1024
    print(f"a file of {mib} MiB")
    with tempfile.TemporaryDirectory(prefix="knhk-") as root, ExitStack() as stack:
        run(str(Path(sys.argv[1]).resolve()), Path(root), mib, stack)
    raise SystemExit(1 if failures else 0)


if __name__ == "__main__":
    main()
