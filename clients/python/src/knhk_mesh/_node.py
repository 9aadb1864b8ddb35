"""Finds the node of this machine as the command line does (docs/CLI.md), and starts it."""

import os
import shutil
import socket
import stat
import subprocess
import time
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from ._errors import MeshError, parse_error

SOCKET = "control.sock"


def find(data_dir: str | Path | None, start: bool) -> Path:
    """Returns the socket of the node."""
    named = os.environ.get("KNHK_MESH_CONTROL_SOCKET")
    data_dir = data_dir or os.environ.get("KNHK_MESH_DATA_DIR")
    folder = Path(data_dir or _default_data_dir()).absolute()
    path = Path(named).absolute() if named else folder / SOCKET
    if _listens(path):
        return path
    if not named and not data_dir and (only := _only_node()):
        return only
    if not start:
        help = "start one with `knhk-mesh up` or `knhk-mesh join`, or pass start=True"
        raise MeshError("unreachable", f"no node listens at {path}", help)
    _start(folder, path)
    return path


def _default_data_dir() -> Path:
    shared = Path(os.environ.get("XDG_DATA_HOME", ""))
    return (shared if shared.is_absolute() else Path.home() / ".local/share") / "knhk-mesh"


def _listens(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        try:
            probe.connect(str(path))
        except OSError as error:
            # The first request reports all other errors.
            return not isinstance(error, (FileNotFoundError, ConnectionRefusedError))
    return True


def _only_node() -> Path | None:
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        folder = Path(runtime, "knhk-mesh")
    else:
        folder = Path(os.environ.get("TMPDIR") or "/tmp", f"knhk-mesh-{os.getuid()}")
    if not folder.exists():
        return None
    # Otherwise another user could pose as the node.
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        message = f"{folder} is not a private folder of this user"
        raise MeshError("control_socket", message, "select the node with data_dir=")
    running = sorted(filter(_listens, {link.resolve() for link in folder.glob("*.sock")}))
    if len(running) > 1:
        message = f"{len(running)} nodes run on this machine: {', '.join(map(str, running))}"
        help = "select one with data_dir= or KNHK_MESH_CONTROL_SOCKET"
        raise MeshError("ambiguous", message, help)
    return running[0] if running else None


def _command() -> str:
    # The command of the wheel is not on PATH unless its environment is activated.
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("knhk-mesh") or []:
            if file.name == "knhk-mesh" and os.path.isfile(path := str(file.locate())):
                return path
    if found := shutil.which("knhk-mesh"):
        return found
    raise MeshError("unreachable", "the command knhk-mesh is missing", "install the wheel")


def _start(folder: Path, path: Path) -> None:
    command = [_command(), "up", "--detach", "-o", "json", "--data-dir", str(folder)]
    done = subprocess.run(command, capture_output=True, start_new_session=True)
    if done.returncode == 0:
        return
    # Another program may be starting the same node.
    for _ in range(20):
        if _listens(path):
            return
        time.sleep(0.1)
    raise parse_error(done.stderr.strip().rpartition(b"\n")[2])
