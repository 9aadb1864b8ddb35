"""The mesh of a case, and the figures that it reports."""

from __future__ import annotations

import base64
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

from labs.faults.history import Call, say
from labs.faults.machines import PUBLIC, Machine, Network
from labs.faults.mesh import Mesh
from labs.faults.node import Node, Setting
from labs.harness.line import CLEAR, Shape
from labs.harness.seeds import Outcome
from labs.harness.waiting import Failed, require

DISK_MIB = 4096
# How long a mesh may need to form, and a request to be answered, on a bad line.
FORM_TIMEOUT, REQUEST_TIMEOUT = 180, 30
LOAD_TIMEOUT = 600
VALUE_BYTES, FILE_BYTES = 256, 128 << 10
KEYS_AT_ONCE = 250

nonces = itertools.count(2)


class Lab:
    def __init__(self, binary: Path, seed: int, folder: Path) -> None:
        self.network = Network(PUBLIC, seed, DISK_MIB)
        self.mesh = Mesh(self.network, Setting(binary, folder))
        self.history = self.mesh.history
        self.rng = Random(seed)
        self.outcome = Outcome(seed)
        # The conditions of the machines that are added from now on.
        self.shape: Shape = CLEAR
        self.sync_ms = 0.0

    def machine(self, *, behind_router: bool = False) -> Machine:
        machine = self.network.add(behind_router=behind_router)
        machine.line.shape(self.shape)
        machine.disk.slow(self.sync_ms)
        return machine

    def cloud_and_laptops(self, *rights: str) -> list[Node]:
        """The mesh of the README: `cloud` is always on, and `ada` and `bob` are behind routers."""
        cloud = self.mesh.start("cloud", self.machine(), "up", "--always-on")
        for name in ("ada", "bob"):
            self.mesh.start(name, self.machine(behind_router=True), "join", cloud.invite(*rights))
        return self._formed(voters=1)

    def two_clouds_and_laptop(self) -> list[Node]:
        """`cloud` and `cloud2` are always on, and `ada` is behind a router."""
        cloud = self.mesh.start("cloud", self.machine(), "up", "--always-on")
        self.mesh.start("cloud2", self.machine(), "join", cloud.invite(), "--always-on")
        self.mesh.start("ada", self.machine(behind_router=True), "join", cloud.invite())
        return self._formed(voters=3)

    def equals(self, count: int) -> list[Node]:
        """So many members that all reach each other, and choose their voters themselves."""
        for _ in range(count):
            self.machine()
            self.mesh.join()
        return self._formed(voters=1 if count < 3 else 3 if count < 15 else 5)

    def _formed(self, voters: int) -> list[Node]:
        self.mesh.await_voters(voters, FORM_TIMEOUT)
        require("claims work", self.mesh.claims_work, FORM_TIMEOUT)
        say(f"the mesh has formed, with the voters {[node.name for node in self.mesh.voters()]}")
        return self.mesh.members

    def text(self, length: int) -> str:
        """Text that can hardly be compressed."""
        return base64.b64encode(self.rng.randbytes(length * 3 // 4)).decode()

    def write_keys(self, node: Node, count: int) -> None:
        """Writes `key0` and so on, and waits until every member has them."""
        for first in range(0, count, KEYS_AT_ONCE):
            numbers = range(first, min(count, first + KEYS_AT_ONCE))
            entries = [[f"key{number}", self.text(VALUE_BYTES)] for number in numbers]
            succeed(node, "POST", "keys", {"entries": entries})
        require("the keys arrive", self.mesh.records_agree, LOAD_TIMEOUT, 1)

    def write_files(self, node: Node, count: int) -> None:
        """Puts `file0` and so on, and waits until each has two copies."""

        def put(number: int) -> None:
            succeed(node, "PUT", f"files/file{number}", self.text(FILE_BYTES))

        def are_copied() -> bool:
            return sum(len(file["holders"]) >= 2 for file in succeed(node, "GET", "files")) == count

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(put, range(count)))
        require("each file has two copies", are_copied, LOAD_TIMEOUT, 1)
        require("the names of the files arrive", self.mesh.records_agree, LOAD_TIMEOUT, 1)

    def term(self) -> int:
        """The highest term that a member knows. Each election raises it."""
        terms: list[int] = []

        def is_known() -> bool:
            groups = (node.group(REQUEST_TIMEOUT) for node in self.mesh.members)
            terms.extend(group["term"] for group in groups if group)
            return bool(terms)

        require("a member knows the term", is_known)
        return max(terms)

    def figure(
        self, name: str, value: float, *, most: float | None = None, goal: float | None = None
    ) -> None:
        """Reports a figure. The case fails if it is above `most`, but not for a missed `goal`."""
        self.outcome.figures[name] = value
        bounds = [f"at most {most:g}"] if most is not None else []
        bounds += [f"goal {goal:g}{', missed' * (value > goal)}"] if goal is not None else []
        text = f"{name} {round(value, 3):.10g}" + (f" ({'; '.join(bounds)})" if bounds else "")
        self.outcome.summary += f"\n  {text}"
        if most is not None and value > most:
            self.outcome.violate(name, text)


def succeed(node: Node, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
    """The answer to a request. Raises `Failed` after an error."""
    code, answer = node.ask(method, path, body, LOAD_TIMEOUT)
    if code != "ok":
        raise Failed(f"{method} {path} at {node.name}: {code}: {answer}")
    return answer


def claim(
    node: Node, name: str, nonce: int, action: str = "take", timeout: float = REQUEST_TIMEOUT
) -> Call:
    """A request about a claim with the default lease, as the rules about claims read it."""
    body = {"action": action, "nonce": nonce, "ttl_ms": 30_000}
    return node.call(
        action, f"POST claims/{name}", body, name=name, token=nonce, ttl=30, timeout=timeout
    )


def new_claim(node: Node, timeout: float = REQUEST_TIMEOUT) -> Call:
    """Takes a claim that nobody else wants."""
    nonce = next(nonces)
    return claim(node, f"new/{nonce}", nonce, timeout=timeout)


@contextmanager
def repeating(step: Callable[[Node], object], nodes: list[Node], pause: float) -> Iterator[None]:
    """Repeats `step` at each node, on a thread of its own."""
    over = threading.Event()

    def repeat(node: Node) -> None:
        try:
            while not (over.wait(pause) or node.gone.is_set()):
                step(node)
        except Exception as error:
            node.history.mishaps.append(f"a client of {node.name} failed: {error!r}")

    threads = [threading.Thread(target=repeat, args=(node,), daemon=True) for node in nodes]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
    for thread in threads:
        thread.join()
