"""Measures three nodes of which one writes a large state, and a tenth of it. It needs Linux."""

import argparse
import asyncio
import json
import random
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote

import knhk_mesh

from labs.harness.node import memory_mb
from labs.harness.waiting import require

from .servers import TIMEOUT, LoopbackNode

# The number of values and their length in a tenth of the state.
TENTH = [(10_000, 400), (1_000, 2_000), (100, 64_000)]
# A page of the largest values has to stay below the limit of a list.
PAGE = 400


class Node(LoopbackNode):
    # The highest resident memory of all its processes that have stopped.
    peak_mb = 0.0

    def start_until_ready(self, *verb: str) -> None:
        def is_ready() -> bool:
            return (self.ask("GET", "status") or {}).get("state") == "ready"

        self.launch(*verb, *self.options)
        require(f"{self.folder.name} is ready", is_ready, TIMEOUT, 0.01)

    def measure_and_stop(self) -> None:
        self.peak_mb = max(self.peak_mb, memory_mb(self.process.pid, "VmHWM"))
        self.stop()

    def ask(self, method: str, path: str) -> Any:  # noqa: ANN401
        """Returns the answer, or None after an error."""
        code, answer = self.request(method, path, {} if method == "POST" else None, TIMEOUT)
        return answer if code == "ok" else None

    def count_keys(self) -> int:
        count, after = 0, ""
        while page := self.ask("GET", f"keys?limit={PAGE}{after}"):
            count, after = count + len(page), f"&after={quote(page[-1]['key'])}"
        return count


def agree(*nodes: Node) -> None:
    def same_roots() -> bool:
        time.sleep(0.1)
        return len({node.ask("GET", "digest")["root"] for node in nodes}) == 1

    require("the nodes agree", same_roots, TIMEOUT, 0.01)


async def fill(data_dir: Path, tenths: int) -> None:
    """Writes text that can hardly be compressed."""
    letters = bytes(35 + byte % 57 for byte in range(256))
    async with knhk_mesh.connect(data_dir=data_dir) as mesh:
        for count, length in TENTH:
            keys = [f"{length}/{number:06}" for number in range(count * tenths)]
            await mesh.set_many((key, random.randbytes(length).translate(letters)) for key in keys)


def measure(binary: str, tenths: int) -> dict[str, float]:
    keys = tenths * sum(count for count, _ in TENTH)
    figures = {"keys": keys, "data_mb": tenths * sum(count * size for count, size in TENTH) / 1e6}

    def timed(name: str, work: Callable[[], object]) -> None:
        print(f"{keys} keys: {name.removesuffix('_s').replace('_', ' ')}", file=sys.stderr)
        began = time.perf_counter()
        work()
        figures[name] = time.perf_counter() - began

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        writer, peer, late = (Node(stack, binary, Path(folder) / f"n{n}") for n in range(3))

        def join(node: Node) -> None:
            node.start_until_ready("join", writer.ask("POST", "invitations")["invitation"])
            agree(writer, node)

        def list_all(node: Node) -> None:
            if (listed := node.count_keys()) != keys:
                raise SystemExit(f"{node.folder.name} lists {listed} of {keys} keys")

        writer.start_until_ready("up")
        join(peer)
        timed("write_s", lambda: asyncio.run(fill(writer.folder, tenths)))
        timed("peer_agrees_after_s", lambda: agree(writer, peer))
        timed("list_s", lambda: list_all(writer))
        timed("catch_up_of_a_new_node_s", lambda: join(late))
        writer.measure_and_stop()
        timed("restart_of_the_writer_s", lambda: writer.start_until_ready("up"))
        peer.measure_and_stop()
        timed("restart_of_a_peer_s", lambda: peer.start_until_ready("up"))
        agree(writer, peer, late)
        for name, node in {"writer": writer, "peer": peer, "new_node": late}.items():
            list_all(node)
            node.measure_and_stop()
            figures[f"peak_of_the_{name}_mb"] = node.peak_mb
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--tenths", type=int, choices=range(1, 15), default=10)
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    small, large = (measure(args.binary, tenths) for tenths in (1, args.tenths))
    if args.output == "json":
        print(json.dumps([small, large]))
        return
    for name, first in small.items():
        ratio = large[name] / first
        print(f"{name.replace('_', ' '):<28}{first:>12.2f}{large[name]:>12.2f}{ratio:>8.1f} times")


if __name__ == "__main__":
    main()
