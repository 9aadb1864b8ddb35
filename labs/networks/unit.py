"""deploy/knhk-mesh.service. No systemd runs here, so the lab sets or checks its limits itself."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from pathlib import Path

from labs.harness.wiring import run

from .lab import Lab, case

UNIT = Path(__file__).resolve().parents[2] / "deploy/knhk-mesh.service"
MAX_EXPOSURE = 3.0
# As ProtectSystem=strict and an empty CapabilityBoundingSet do; /run has the homes of the lab.
CONFINE = (
    "for place in / /tmp; do mountpoint -q $place && mount -o remount,bind,ro $place; done; "
    '! touch /tmp/knhk-unit 2>/dev/null && umask 077 && exec "$@"'
)


def calls_of(name: str) -> set[str]:
    """The system calls of a set such as @privileged, or the one of that name."""
    if not name.startswith("@"):
        return {name}
    lines = run(["systemd-analyze", "syscall-filter", "--no-pager", name]).splitlines()[1:]
    inner = [line.strip() for line in lines if line.strip() and "#" not in line]
    return set().union(*map(calls_of, inner))


def values(setting: str) -> list[str]:
    return re.findall(rf"^{setting}=(.*)", UNIT.read_text(), re.M)


@case
def unit(lab: Lab) -> None:
    """The unit has a low exposure, and a node needs nothing that it forbids."""
    for program in ["systemd-analyze", "strace", "setpriv"]:
        lab.need("tools", program, None if shutil.which(program) else "it is not installed")
    rating = run(["systemd-analyze", "security", "--offline=true", "--no-pager", str(UNIT)])
    exposure = float(re.findall(r"exposure level for \S+ ([\d.]+)", rating)[0])
    lab.note(f"exposure={exposure}", "unit", None if exposure <= MAX_EXPOSURE else "too high")

    vm, home = lab.vm, lab.home
    lab.public(*lab.machines)
    lab.start()
    vm.stop()
    folder, trace = vm.home / ".local/share/knhk-mesh", vm.home / "trace"
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    manager.bind("/run/notify")
    manager.settimeout(60)
    line = [*vm.enter, "unshare", "--mount", "sh", "-c", CONFINE, "sh", "setpriv", "--no-new-privs"]
    line += ["--bounding-set=-all", "strace", "-f", "-qq", "-o", str(trace), str(vm.binary), "run"]
    line += ["-c", f"{folder}/node.yaml", "--data-dir", str(folder), "--metrics", "127.0.0.1:9464"]
    with open(vm.log, "a") as log:
        variables = {"PATH": vm.variables["PATH"], "NOTIFY_SOCKET": "/run/notify"}
        node = subprocess.Popen(line, env=variables, stderr=log)
    lab.need("works", "notify", None if manager.recv(99) == b"READY=1" else "not ready")
    lab.expect("works", "links", lambda: home.sees(vm), 60)
    for command in [
        "set a b",
        "claim c --wait -- true",
        f"file put f {UNIT}",
        f"backup {folder}/copy",
        "down",
    ]:
        ended = vm.run(*command.split(), *([] if "--" in command else ["--timeout", "50s"]))
        lab.note("works", command, ended.stderr if ended.returncode else None)
    lab.note("works", "its end", "it failed" if node.wait(60) else None)

    traced = trace.read_text()
    allowed: set[str] = set()
    for value in values("SystemCallFilter"):
        named = set().union(*map(calls_of, value.lstrip("~").split()))
        allowed = allowed - named if value.startswith("~") else allowed | named
    # A node calls this only as root. The lab runs it as root, and the unit does not.
    allowed.add("fchown")
    families = set(values("RestrictAddressFamilies")[0].split())
    for what, pattern, may in [
        ("calls", r"^\d+ +(\w+)\(", allowed),
        ("families", r" socket(?:pair)?\((AF_\w+)", families),
    ]:
        used = set(re.findall(pattern, traced, re.M))
        lab.note("limits", what, None if used and used <= may else f"it needs {used - may}")
    is_both = "PROT_WRITE|PROT_EXEC" in traced
    lab.note("limits", "memory", "it is writable and executable" if is_both else None)
