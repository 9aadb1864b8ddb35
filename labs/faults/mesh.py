"""The members of a run, and how they come and go."""

from __future__ import annotations

import itertools
import shutil
import signal

from labs.harness.line import CUT
from labs.harness.waiting import TIMEOUT, require

from .clients import Clients
from .history import FinalState
from .machines import Machine, Network
from .node import Node, Setting


class Mesh:
    def __init__(self, network: Network, setting: Setting) -> None:
        self.network = network
        self.setting = setting
        self.history = setting.history
        self.seed = network.seed
        # The oldest is the first, and invites the others.
        self.members: list[Node] = []
        self._numbers = itertools.count()

    def start(self, name: str, machine: Machine, *words: str) -> Node:
        """Adds a member with `up` or `join`, and further words."""
        node = Node(name, machine, self.setting)
        node.begin_start(*words)
        node.await_start()
        self.members = [*self.members, node]
        return node

    def join(self, *rights: str) -> Node:
        """Starts a new member on a free machine, with these options of `invite`.

        The first one founds the mesh.
        """
        used = [member.machine for member in self.members]
        free = (machine for machine in self.network.machines if machine not in used)
        machine = next(free, None) or self.network.add()
        name = f"{'guest' if '--ephemeral' in rights else 'node'}{next(self._numbers)}"
        words = ["join", self.members[0].invite(*rights)] if self.members else ["up"]
        node = self.start(name, machine, *words)
        node.can_invite = "--inviter" in rights
        return node

    def use(self, node: Node, slowdown: float = 1) -> None:
        Clients(node, self.seed, lambda: [member.name for member in self.members], slowdown).start()

    def remove(self, node: Node) -> None:
        """Frees the machine of a member whose process has ended for good."""
        self.members = [member for member in self.members if member is not node]
        self.history.gone.append(node.name)
        node.stop_writers()
        node.gone.set()
        shutil.rmtree(node.folder, ignore_errors=True)

    def destroy(self, node: Node) -> None:
        """The machine falls silent, and loses its processes and its disk. Its line stays cut."""
        node.machine.line.shape(CUT)
        node.send(signal.SIGKILL)
        node.await_end()
        self.remove(node)
        for process in node.spawned:
            process.kill()

    def voters(self) -> list[Node]:
        """The voters, leader first, according to the first member that knows a leader."""
        for member in self.members:
            if (group := member.group()).get("leader"):
                voters = [node for node in self.members if node.name in group["voters"]]
                return sorted(voters, key=lambda node: node.name != group["leader"])
        return []

    def await_voters(self, count: int, seconds: float = TIMEOUT) -> None:
        require(f"the mesh has {count} voters", lambda: len(self.voters()) == count, seconds)

    def claims_work(self) -> bool:
        take = {"action": "take", "nonce": 1, "ttl_ms": 10_000}
        return all(
            node.ask("POST", f"claims/check/{node.name}", take)[0] == "ok" for node in self.members
        )

    def records_agree(self) -> bool:
        digests = [node.read("digest") for node in self.members]
        return all(digest and digest == digests[0] for digest in digests)

    def note_final_states(self) -> None:
        for node in self.members:
            keys = {one["key"]: one["value"] for one in node.read("keys", TIMEOUT) or []}
            claims = node.read("claims", TIMEOUT) or []
            done = {one["name"]: one["fence"] for one in claims if one["state"] == "done"}
            self.history.finals.append(FinalState(node.name, keys, done))
