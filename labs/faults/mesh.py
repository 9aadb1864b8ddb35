"""The members of a run, and how they come and go."""

from __future__ import annotations

import itertools
import shutil

from labs.harness.waiting import require

from .clients import Clients
from .machines import Machine
from .node import Node, Setting


class Mesh:
    def __init__(self, machines: list[Machine], setting: Setting, seed: int) -> None:
        self.machines = machines
        self.setting = setting
        self.history = setting.history
        self.seed = seed
        # The founder is the first, and stays.
        self.members: list[Node] = []
        self._numbers = itertools.count()

    def join(self, *, ephemeral: bool = False) -> Node:
        """Starts a new member on a free machine. The first one founds the mesh."""
        used = [member.machine for member in self.members]
        machine = next(machine for machine in self.machines if machine not in used)
        name = f"{'guest' if ephemeral else 'node'}{next(self._numbers)}"
        node = Node(name, machine, self.setting)
        node.begin_start(self._invite(ephemeral) if self.members else None)
        node.await_start()
        self.members = [*self.members, node]
        return node

    def _invite(self, ephemeral: bool) -> str:
        return str(self.members[0].json("invite", *["--ephemeral"] * ephemeral)["invitation"])

    def use(self, node: Node) -> None:
        Clients(node, self.seed, lambda: [member.name for member in self.members]).start()

    def remove(self, node: Node) -> None:
        """Frees the machine of a member whose process has ended for good."""
        self.members = [member for member in self.members if member is not node]
        self.history.gone.append(node.name)
        node.stop_writers()
        node.gone.set()
        shutil.rmtree(node.folder, ignore_errors=True)

    def voters(self) -> list[Node]:
        """The voters, leader first, according to the first member that knows a leader."""
        for member in self.members:
            for group in member.read("leaders") or []:
                if group["leader"]:
                    voters = [node for node in self.members if node.name in group["voters"]]
                    return sorted(voters, key=lambda node: node.name != group["leader"])
        return []

    def await_voters(self, count: int) -> None:
        require(f"the mesh has {count} voters", lambda: len(self.voters()) == count)
