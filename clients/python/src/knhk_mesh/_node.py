"""Finds the node of this machine as the command line does (docs/CLI.md), and starts it."""

import json
import os
import shutil
import socket
import stat
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path

from ._errors import MeshError, parse_error

SOCKET = "control.sock"
# The longest path in the address of a socket, in bytes.
MAX_PATH = 103


def find(data_dir: str | Path | None, start: bool) -> Path:
    """Returns the socket of the node."""
    named = os.environ.get("KNHK_MESH_CONTROL_SOCKET")
    data_dir = data_dir or os.environ.get("KNHK_MESH_DATA_DIR")
    folder = Path(data_dir or _default_data_dir()).absolute()
    path = Path(named).absolute() if named else folder / SOCKET
    if _listens(path):
        return path
    # No other node stands in for the user's own, because it may be in another mesh.
    if not named and not data_dir and not _has_node(folder):
        folder = _folder_to_start(folder)
        path = folder / SOCKET
        if not _has_node(folder) and (only := _only_node(start)):
            return only
        if _listens(path):
            return path
    if help := _how_to_start_service(folder):
        # Its manager may be restarting it.
        if start and _comes_up(path):
            return path
        raise MeshError("unreachable", f"no node listens at {path}", help)
    if not start:
        help = "start one with `knhk-mesh up` or `knhk-mesh join`, or pass start=True"
        raise MeshError("unreachable", f"no node listens at {path}", help)
    _start(folder, path)
    return path


@contextmanager
def short(path: Path) -> Iterator[str]:
    """Gives a socket in a deep folder a name that fits into an address, during the block."""
    folder, is_long = None, len(os.fsencode(path)) > MAX_PATH
    if is_long and not os.path.isdir("/proc/self/fd"):
        private = tempfile.mkdtemp(dir="/tmp")
        try:
            os.symlink(path.absolute(), f"{private}/s")
            yield f"{private}/s"
        finally:
            shutil.rmtree(private, ignore_errors=True)
        return
    if is_long:
        # Connecting reports the same error.
        with suppress(PermissionError):
            folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield str(path) if folder is None else f"/proc/self/fd/{folder}/{path.name}"
    finally:
        if folder is not None:
            os.close(folder)


def unusual_data_dir(path: Path | None) -> str | None:
    """The data folder that has the socket `path`, unless a command uses that one by default."""
    if path is None or path.name != SOCKET:
        return None
    return None if path.parent.resolve() == _default_data_dir().resolve() else str(path.parent)


def _default_data_dir() -> Path:
    shared = Path(os.environ.get("XDG_DATA_HOME", ""))
    return (shared if shared.is_absolute() else Path.home() / ".local/share") / "knhk-mesh"


def _listens(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        try:
            with short(path) as address:
                probe.connect(address)
        except OSError as error:
            # The first request reports all other errors.
            return not isinstance(error, (FileNotFoundError, ConnectionRefusedError))
    return True


def _only_node(start: bool) -> Path | None:
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        running = _listed_in(Path(runtime, "knhk-mesh"))
    else:
        running = _listed_in(Path(os.environ.get("TMPDIR") or "/tmp", f"knhk-mesh-{os.getuid()}"))
    if not running:
        # Another runtime folder keeps nodes apart, unless the alternative is to found a mesh.
        folders = [it for it in _known() if start or not runtime or _mark(it).get("unit")]
        running = _running(folder / SOCKET for folder in folders)
    if not running and not runtime:
        running = _listed_in(Path(f"/run/user/{os.getuid()}/knhk-mesh"))
    if len(running) > 1:
        message = f"{len(running)} nodes run on this machine: {', '.join(map(str, running))}"
        help = "select one with data_dir= or KNHK_MESH_CONTROL_SOCKET"
        raise MeshError("ambiguous", message, help)
    return running[0] if running else None


def _running(sockets: Iterable[Path]) -> list[Path]:
    return sorted(filter(_listens, {path.resolve() for path in sockets}))


def _is_private(folder: Path) -> bool:
    found = folder.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077


def _listed_in(folder: Path) -> list[Path]:
    if not os.path.exists(folder):
        return []
    # Otherwise another user could pose as the node.
    if not _is_private(folder):
        message = f"{folder} is not a private folder of this user"
        raise MeshError("control_socket", message, "select the node with data_dir=")
    return _running(folder.glob("*.sock"))


def _known(name: str = "*") -> list[Path]:
    """The data folders in which nodes of this user have run, whatever their environment was."""
    links = Path(os.path.expanduser("~/.local/state/knhk-mesh"))
    folders = set()
    for link in links.glob(name) if os.path.exists(links) and _is_private(links) else []:
        with suppress(OSError):
            if link.stat().st_uid == os.getuid():
                folders.add(link.resolve())
    return sorted(folders)


def _has_node(folder: Path) -> bool:
    return os.path.exists(folder / "state.redb")


def _folder_to_start(usual: Path) -> Path:
    """The folder of the node that this user has, so that no second mesh is founded."""
    hidden = [] if os.environ.get("XDG_DATA_HOME") else _known("default")
    meant = (it for it in _known() if it in hidden or _mark(it).get("unit"))
    return next(filter(_has_node, meant), usual)


def _mark(folder: Path) -> dict[str, object]:
    """What `run` or `service install` has noted in the folder."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((folder / "service.json").read_bytes()))
    return {}


def _how_to_start_service(folder: Path) -> str | None:
    """Returns None if `knhk-mesh up` knows the options of the node, or if there is no node."""
    if command := _mark(folder).get("start"):
        return f"it is a service: start it with `{command}`"
    lacks_options = _has_node(folder) and not os.path.exists(folder / "node.yaml")
    if lacks_options or os.path.exists(folder / "service.json"):
        return "start it with the command and the options that it had, such as `knhk-mesh run`"
    return None


def _comes_up(path: Path) -> bool:
    for _ in range(20):
        if _listens(path):
            return True
        time.sleep(0.1)
    return False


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
    # Another program may be starting the same node.
    if done.returncode != 0 and not _comes_up(path):
        raise parse_error(done.stderr.strip().rpartition(b"\n")[2])
