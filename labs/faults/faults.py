"""The faults, and their order in a run. Each fault ends before the next one begins."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM, Signals

from labs.harness.line import CLEAR, Shape, path
from labs.harness.waiting import TIMEOUT, require, until

from .history import WrongClock, now, say
from .mesh import Mesh
from .node import Node
from .rules.health import WITHIN
from .rules.messages import undelivered

# A voter that is silent for 30 s is replaced.
REPLACED = 33.0
# Long enough for the rules about health to apply.
LONG = WITHIN + 4
MIN_MEMBERS, MAX_MEMBERS = 4, 6
BAD_LINE = path(round_trip_ms=300, loss=0.02, up_mbit=10, buffer_ms=2000)
BAD_SYNC_MS = 20
MINUTE, HOUR, DAY = 60, 3600, 86_400
# In seconds. Nodes make no link across more than an hour, and a done claim lasts for 30 days.
CLOCK_ERRORS = [10 * MINUTE, 50 * MINUTE, 5 * HOUR, 40 * DAY, 3650 * DAY]


@dataclass
class Scene:
    """Whom a fault hits, and for how long."""

    mesh: Mesh
    victims: list[Node]
    seconds: float
    rng: Random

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


def cut(scene: Scene) -> None:
    _block(scene.victims, scene.others)
    _block(scene.others, scene.victims)


def heal(mesh: Mesh) -> None:
    _block(mesh.members, [])


def _heal_later(scene: Scene) -> None:
    time.sleep(scene.seconds)
    heal(scene.mesh)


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
    cut(scene)
    _heal_later(scene)


def split_and_kill(scene: Scene) -> None:
    """The victims restart with writes that nobody else has."""
    cut(scene)
    time.sleep(scene.seconds)
    _restart(scene.victims, SIGKILL, 0)
    heal(scene.mesh)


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


@contextmanager
def _slowed(nodes: list[Node], shape: Shape = CLEAR, sync_ms: float = 0) -> Iterator[None]:
    for node in nodes:
        node.machine.line.shape(shape)
        node.machine.disk.slow(sync_ms)
    yield
    for node in nodes:
        node.machine.line.shape(CLEAR)
        node.machine.disk.slow(0)


def loss(scene: Scene) -> None:
    with _slowed(scene.mesh.members, path(loss=0.25)):
        time.sleep(scene.seconds)


def delay(scene: Scene) -> None:
    """A round trip between the victim and any other member takes 1.2 s."""
    with _slowed(scene.victims, Shape(delay_ms=600, jitter_ms=20)):
        time.sleep(scene.seconds)


def bad_line(scene: Scene) -> None:
    with _slowed(scene.mesh.members, BAD_LINE, BAD_SYNC_MS):
        time.sleep(scene.seconds)


def full_buffer(scene: Scene) -> None:
    """The victim puts a file, while another program fills the buffer of its uplink each second."""
    [node] = scene.victims
    with _slowed([node], Shape(delay_ms=20, up_mbit=10, buffer_ms=2000)):
        put = node.put_file("upload", 4)
        for _ in range(int(scene.seconds)):
            node.machine.line.fill_buffer()
            time.sleep(1)
    put.communicate(timeout=2 * TIMEOUT)
    # The sudden silence is a partition for a node that has to notice one within a second.
    may_refuse = node.env.get("KNHK_MESH_PARTITION__MODE") == "read_only"
    last_error = (node.setting.logs / "files.log").read_text().strip().rpartition("\n")[2]
    if put.returncode and not (may_refuse and '"code":"partitioned"' in last_error):
        scene.mesh.history.mishaps.append(f"`file put` at {node.name} has failed; see files.log")


def slow_disk(scene: Scene) -> None:
    with _slowed(scene.victims, sync_ms=200), _slowed(scene.others, sync_ms=BAD_SYNC_MS):
        time.sleep(scene.seconds)


def stalled_disk(scene: Scene) -> None:
    for node in scene.victims:
        node.machine.disk.stall(scene.seconds)
    time.sleep(scene.seconds)


def full_disk(scene: Scene) -> None:
    for _ in range(int(scene.seconds) + 1):
        # A node may free some space by itself.
        for node in scene.victims:
            node.machine.disk.fill()
        time.sleep(1)
    for node in scene.victims:
        node.machine.disk.free()


@contextmanager
def _wrong_clock(scene: Scene) -> Iterator[None]:
    [node] = scene.victims
    ahead_s = scene.rng.choice([-1, 1]) * scene.rng.choice(CLOCK_ERRORS)
    direction = "ahead" if ahead_s > 0 else "behind"
    say(f"the clock of {node.name} is {timedelta(seconds=abs(ahead_s))} {direction}")
    clock = WrongClock(node.name, ahead_s, now())
    scene.mesh.history.clocks.append(clock)
    node.machine.clock.set(ahead_s)
    try:
        yield
    finally:
        clock.ended = now()
        node.machine.clock.set(0)
    key, other = f"keys/clock/{len(scene.mesh.history.clocks)}", scene.others[0]

    def works() -> bool:
        is_linked = node.ask("PUT", key, "right")[0] == "ok" and other.read(key)
        return bool(is_linked and scene.mesh.claims_work())

    if not until(works, WITHIN):
        late = f"{WITHIN:.0f} s after the clock of {node.name} was set right at {clock.ended:.1f} s"
        scene.mesh.history.mishaps.append(f"writes or claims fail {late}")


def clock_step(scene: Scene) -> None:
    """The clock of a running node jumps, and is set right later."""
    with _wrong_clock(scene):
        time.sleep(scene.seconds)


def clock_at_start(scene: Scene) -> None:
    """A node starts with a wrong clock, which is set right while it runs."""
    [node] = scene.victims
    node.send(scene.rng.choice([SIGTERM, SIGKILL]))
    node.await_end()
    with _wrong_clock(scene):
        node.begin_start()
        node.await_start()
        time.sleep(scene.seconds)


def join(scene: Scene) -> None:
    if len(scene.mesh.members) < MAX_MEMBERS:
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
    node = scene.mesh.join("--ephemeral")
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


def destroy(scene: Scene) -> None:
    """A machine is lost for good while its clients work. It is retired, and a new one joins."""
    mesh, [node] = scene.mesh, scene.victims
    since = now()
    # Clients write meanwhile, so two nodes may have the same digest at different times.
    own: list[object] = []
    of_others: list[object] = []

    def has_handed_over() -> bool:
        own.append(node.read("digest"))
        of_others.extend(other.read("digest") for other in scene.others)
        mail = [call for call in undelivered(mesh.history) if call.ended < since]
        is_copied = any(digest and digest in of_others for digest in own)
        return is_copied and all(call.node != node.name for call in mail)

    require(f"what {node.name} wrote reaches another member", has_handed_over, interval=0.05)
    mesh.await_voters(3)
    mesh.destroy(node)
    mesh.history.doubt(node.name, since)
    time.sleep(scene.seconds)
    # A member counts as here until its heartbeats have timed out.
    require(
        f"{node.name} is retired",
        lambda: not mesh.members[0].run("retire", node.name).returncode,
        interval=1,
    )
    node.machine.line.shape(CLEAR)
    mesh.use(mesh.join())
    mesh.await_voters(3)


Fault = Callable[[Scene], None]
LASTING: list[Fault] = [kill, stop, pause, split, split_and_kill, deaf, mute, bridge, full_disk]
OF_MEMBERS: list[Fault] = [join, leave, guest, killed_guest, destroy]
# During these, every member holds a claim and a task.
SLOW: list[Fault] = [delay, bad_line, full_buffer, slow_disk, stalled_disk]
OF_CLOCKS: list[Fault] = [clock_step, clock_at_start]
WITH_ONE_VICTIM: list[Fault] = [delay, full_buffer, slow_disk, stalled_disk, destroy, *OF_CLOCKS]
ALL: list[Fault] = [*LASTING, *OF_MEMBERS, *SLOW, *OF_CLOCKS, kill_all, stop_all, loss]


@dataclass
class Step:
    fault: Fault
    seconds: float
    # The time without faults that follows.
    calm: float


def plan(rng: Random, only: list[Fault]) -> list[Step]:
    """Each run has members that come and go, a full disk, slow faults, wrong clocks and more."""

    def short(fault: Fault) -> Step:
        return Step(fault, rng.uniform(1, 6), rng.uniform(1.5, 4))

    if only:
        steps = [Step(fault, LONG, LONG) for fault in only]
        return steps + [short(rng.choice(only)) for _ in range(5)]
    steps = [short(fault) for fault in [*OF_MEMBERS, *OF_CLOCKS, stop]]
    steps += [short(fault) for fault in rng.sample([*LASTING, kill_all, stop_all, loss], 5)]
    steps.append(Step(full_disk, LONG, LONG))
    steps.append(Step(rng.choice(LASTING), rng.choice([LONG, REPLACED]), LONG))
    long, *others = rng.sample([fault for fault in SLOW if fault is not stalled_disk], 4)
    steps += [Step(stalled_disk, LONG, LONG), Step(long, LONG, 3), *map(short, others)]
    rng.shuffle(steps)
    steps[-1].calm = LONG
    return steps


def choose_victims(mesh: Mesh, fault: Fault, rng: Random) -> list[Node]:
    """The leader, another voter, both, or any two members; for some faults only the first."""
    anybody = rng.sample(mesh.members, 2)
    voters = mesh.voters() or anybody
    victims = rng.choice([voters[:1], voters[:1], voters[-1:], voters[:2], anybody])
    if fault is destroy:
        # Every third seed loses the founder. Somebody has to be left who can invite.
        oldest, second = mesh.members[:2]
        victims = [oldest] if mesh.seed % 3 == 0 else victims
        victims = [second] if victims[0] is oldest and not second.can_invite else victims
    return victims[:1] if fault in WITH_ONE_VICTIM else victims
