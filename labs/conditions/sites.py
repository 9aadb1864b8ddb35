"""Three distant regions, whose machines are installed with the commands of docs/OPERATIONS.md."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from labs.faults.history import say
from labs.faults.machines import Machine
from labs.faults.node import Node
from labs.harness.line import Line, Shape
from labs.harness.waiting import Failed, require
from labs.harness.wiring import Box

from .lab import FORM_TIMEOUT, Lab

ROOT = Path(__file__).resolve().parents[2]
# One way, from a region to the middle. That makes round trips of 80, 130 and 180 ms.
DELAYS_MS = {"us": 7.5, "eu": 32.5, "ap": 57.5}
# Each way, for all traffic between a region and the others.
MBIT = 10
ZONES = "abc"
FOLDER, FILE = "/var/lib/knhk-mesh", "/etc/knhk-mesh/mesh.yaml"
PROGRAMS, SHARED_FILE = Path("/run/bin"), "/run/mesh.yaml"


class Sites:
    """A running mesh with `size` nodes in each region. `eu-b4` is in the zone b of eu."""

    def __init__(self, lab: Lab, size: int) -> None:
        self.lab = lab
        # The region and the zone, by the name of the node.
        self.places: dict[str, tuple[str, str]] = {}
        self.lines: list[Line] = []
        PROGRAMS.mkdir()
        (PROGRAMS / "knhk-mesh").symlink_to(lab.mesh.setting.binary)

        for index, region in enumerate(DELAYS_MS):
            router = self._connect(region, f"10.{index}")
            for number in range(size):
                zone = ZONES[number % len(ZONES)]
                name, address = f"{region}-{zone}{number}", f"10.{index}.0.{number + 1}"
                machine = Machine(name, lab.network, address, behind_router=False, gateway=router)
                self._install(Node(name, machine, lab.mesh.setting), region, zone)
            say(f"{region} is installed")

        require("the mesh and each region have three voters", self._has_voters, FORM_TIMEOUT, 1)
        require("claims work", lab.mesh.claims_work, FORM_TIMEOUT)

    def crossed_bytes(self) -> int:
        """All bytes that have left their region, with IP headers."""
        return sum(line.traffic().sent_bytes for line in self.lines)

    def region_of(self, node: Node) -> set[str]:
        """The names of all nodes in the region of this one."""
        own, _ = self.places[node.name]
        return {name for name, (region, _) in self.places.items() if region == own}

    def start(self, node: Node) -> None:
        """Starts an installed node with the command of the unit."""
        node.launch(*_unit_arguments())
        node.await_start()

    def _connect(self, region: str, prefix: str) -> Box:
        network = self.lab.network
        router = Box(f"router-{region}", routes=True)
        line = Line(router, network.middle, f"{prefix}.1.1", network.seed)
        line.shape(Shape(DELAYS_MS[region], up_mbit=MBIT, down_mbit=MBIT))
        network.middle.ip(f"route add {prefix}.0.0/24 dev {router.name}")
        self.lines.append(line)
        return router

    def _install(self, node: Node, region: str, zone: str) -> None:
        mesh = self.lab.mesh
        first = mesh.members[0] if mesh.members else node
        script = _guide().replace(FOLDER, str(node.folder))
        if node is first:
            script = script.replace("knhk-mesh join", "knhk-mesh up")

        variables = {"REGION": region, "ZONE": zone, "FIRST": first.machine.address}
        # The machines share one host name.
        variables |= {"KNHK_MESH_NAME": node.name, "PATH": f"{PROGRAMS}:{node.env['PATH']}"}
        ended = subprocess.run(
            [*node.enter, "sh", "-ec", script],
            input="" if node is first else first.invite("--uses", "1"),
            env=node.env | variables,
            cwd=Path(SHARED_FILE).parent,
            capture_output=True,
            text=True,
            timeout=FORM_TIMEOUT,
        )
        if ended.returncode:
            raise Failed(f"the guide fails on {node.name}: {ended.stdout}{ended.stderr}")

        self.places[node.name] = region, zone
        self.start(node)
        mesh.members = [*mesh.members, node]
        status = node.json("status")
        place = [status.get(field) for field in ("name", "region", "zone")]
        if place != [node.name, region, zone]:
            raise Failed(f"the unit has started {node.name} as {place}")

    def _has_voters(self) -> bool:
        groups = self.lab.mesh.members[0].read("leaders") or []
        return sum(len(group["voters"]) >= 3 for group in groups) > len(DELAYS_MS)


def _guide() -> str:
    """The commands of the guide, without those that install files, the user and the unit."""
    section = (ROOT / "docs/OPERATIONS.md").read_text().split("## Install on real machines")[1]
    block = section.split("```")[1].removeprefix("sh").replace("sudo -u knhk-mesh ", "")
    return re.sub(r"(?m)^sudo .*", "", block).replace(FILE, SHARED_FILE)


def _unit_arguments() -> list[str]:
    """The arguments of the unit's command. `Node` adds the data folder."""
    unit = (ROOT / "deploy/knhk-mesh.service").read_text().replace("\\\n", "")
    command = unit.split("\nExecStart=")[1].splitlines()[0]
    return command.replace(f"--data-dir {FOLDER}", "").replace(FILE, SHARED_FILE).split()[1:]
