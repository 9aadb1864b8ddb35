"""The faults, and their order in a run. Each fault ends before the next one begins."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM, Signals

from labs.harness.waiting import until

from .mesh import Mesh
from .node import Node
from .rules.health import WITHIN

# A voter that is silent for 30 s is replaced.
REPLACED = 33.0
# Long enough for the rules about health to apply.
LONG = WITHIN + 4
MIN_MEMBERS = 4


@dataclass
class Scene:
    """Whom a fault hits, and for how long."""

    mesh: Mesh
    victims: list[Node]
    seconds: float

    @property
    def others(self) -> list[Node]:
        return [node for node in self.mesh.members if node not in self.victims]


def _restart(nodes: list[Node], how: Signals, after: float) -> None:
    for node in nodes:
        node.send(how)
    for node in nodes:
        node.await_end()
    time.sleep(after)
    for node in nodes:
        node.begin_start()
    for node in nodes:
        node.await_start()


def _block(receivers: list[Node], senders: list[Node]) -> None:
    for node in receivers:
        node.machine.drop(sender.machine for sender in senders)


def _heal_later(scene: Scene) -> None:
    time.sleep(scene.seconds)
    _block(scene.mesh.members, [])


def kill(scene: Scene) -> None:
    _restart(scene.victims, SIGKILL, scene.seconds)


def stop(scene: Scene) -> None:
    _restart(scene.victims, SIGTERM, scene.seconds)


def kill_all(scene: Scene) -> None:
    _restart(scene.mesh.members, SIGKILL, 0.5)


def stop_all(scene: Scene) -> None:
    _restart(scene.mesh.members, SIGTERM, 0.5)


def pause(scene: Scene) -> None:
    for node in scene.victims:
        node.send(SIGSTOP)
    time.sleep(scene.seconds)
    for node in scene.victims:
        node.send(SIGCONT)


def split(scene: Scene) -> None:
    _block(scene.victims, scene.others)
    _block(scene.others, scene.victims)
    _heal_later(scene)


def split_and_kill(scene: Scene) -> None:
    """The victims restart with writes that nobody else has."""
    _block(scene.victims, scene.others)
    _block(scene.others, scene.victims)
    time.sleep(scene.seconds)
    _restart(scene.victims, SIGKILL, 0)
    _block(scene.mesh.members, [])


def deaf(scene: Scene) -> None:
    _block(scene.victims, scene.others)
    _heal_later(scene)


def mute(scene: Scene) -> None:
    _block(scene.others, scene.victims)
    _heal_later(scene)


def bridge(scene: Scene) -> None:
    """Only one member reaches both sides."""
    _block(scene.victims, scene.others[1:])
    _block(scene.others[1:], scene.victims)
    _heal_later(scene)


def loss(scene: Scene) -> None:
    for node in scene.mesh.members:
        node.machine.drop(percent=25)
    _heal_later(scene)


def full_disk(scene: Scene) -> None:
    for _ in range(int(scene.seconds) + 1):
        # A node may free some space by itself.
        for node in scene.victims:
            node.machine.fill_disk()
        time.sleep(1)
    for node in scene.victims:
        node.machine.free_disk()


def join(scene: Scene) -> None:
    # One machine stays free for guests.
    if len(scene.mesh.members) < len(scene.mesh.machines) - 1:
        scene.mesh.use(scene.mesh.join())


def leave(scene: Scene) -> None:
    """A member leaves while its clients go on writing."""
    mesh = scene.mesh
    if len(mesh.members) <= MIN_MEMBERS:
        mesh.use(mesh.join())
    node = next(node for node in [*scene.victims, *scene.others] if node is not mesh.members[0])
    node.begin_outage()
    left = node.run("leave", "--yes")
    if left.returncode:
        raise RuntimeError(f"{node.name} does not leave: {left.stderr.strip()}")
    node.await_end()
    mesh.remove(node)


def _visit(scene: Scene) -> Node:
    node = scene.mesh.join(ephemeral=True)
    scene.mesh.use(node)
    time.sleep(scene.seconds)
    return node


def guest(scene: Scene) -> None:
    """An ephemeral node joins, works, and stops in order."""
    node = _visit(scene)
    node.send(SIGTERM)
    node.await_end()
    scene.mesh.remove(node)


def killed_guest(scene: Scene) -> None:
    """An ephemeral node is killed for good, after all that it wrote has reached a peer."""
    node = _visit(scene)
    node.stop_writers()
    key, founder = f"keys/last/{node.name}", scene.mesh.members[0]

    def has_delivered() -> bool:
        sent = node.read("mail")
        return sent is not None and all(one["state"] != "queued" for one in sent)

    if not (
        until(lambda: node.ask("PUT", key, "written")[0] == "ok")
        and until(lambda: founder.read(key))
        and until(has_delivered)
    ):
        raise RuntimeError(f"what {node.name} wrote does not reach the others")
    node.send(SIGKILL)
    node.await_end()
    scene.mesh.remove(node)


Fault = Callable[[Scene], None]
LASTING: list[Fault] = [kill, stop, pause, split, split_and_kill, deaf, mute, bridge, full_disk]
OF_MEMBERS: list[Fault] = [join, leave, guest, killed_guest]
ALL: list[Fault] = [*LASTING, *OF_MEMBERS, kill_all, stop_all, loss]


@dataclass
class Step:
    fault: Fault
    seconds: float
    # The time without faults that follows.
    calm: float


def plan(rng: Random, only: list[Fault]) -> list[Step]:
    """Each run has members that come and go, a full disk, long faults and short ones."""

    def short(fault: Fault) -> Step:
        return Step(fault, rng.uniform(1, 6), rng.uniform(1.5, 4))

    if only:
        steps = [Step(fault, LONG, LONG) for fault in only]
        return steps + [short(rng.choice(only)) for _ in range(5)]
    steps = [short(fault) for fault in [*OF_MEMBERS, stop]]
    steps += [short(fault) for fault in rng.sample([*LASTING, kill_all, stop_all, loss], 5)]
    steps.append(Step(full_disk, LONG, LONG))
    steps.append(Step(rng.choice(LASTING), rng.choice([LONG, REPLACED]), LONG))
    rng.shuffle(steps)
    steps[-1].calm = LONG
    return steps


def choose_victims(mesh: Mesh, rng: Random) -> list[Node]:
    """The leader, another voter, both, or any two members."""
    anybody = rng.sample(mesh.members, 2)
    voters = mesh.voters() or anybody
    return rng.choice([voters[:1], voters[:1], voters[-1:], voters[:2], anybody])
