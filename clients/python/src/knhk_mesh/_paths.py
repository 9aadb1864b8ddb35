"""Reserves files and folders. The project is found as the command line finds it."""

import os
import re
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from ._claim import Claim
from ._client import Client, escape, ms
from ._errors import MeshError
from ._session import Session


def _git(*arguments: str) -> str | None:
    try:
        ended = subprocess.run(["git", *arguments], capture_output=True, stdin=subprocess.DEVNULL)
    except OSError:
        return None
    return None if ended.returncode else ended.stdout.decode(errors="replace").rstrip("\n")


def _location_of(folder: Path) -> str | None:
    """The URL of `origin` or of the first remote, else the path of `.git`. Worktrees share it."""
    remotes = (_git("-C", str(folder), "remote") or "").splitlines()
    remote = "origin" if "origin" in remotes or not remotes else remotes[0]
    if url := _git("-C", str(folder), "config", f"remote.{remote}.url"):
        return url
    common = _git("-C", str(folder), "rev-parse", "--git-common-dir")
    return common and str((folder / common).resolve())


def _name_in(location: str) -> str:
    # `git clone . DIR` leaves the dot in the origin.
    last = re.split("[/:]", os.path.normpath(location).removesuffix(".git").rstrip("/"))[-1]
    name = re.sub(r"[^A-Za-z0-9._]", "-", re.sub(r"^[^A-Za-z0-9]+", "", last))
    return name[:64].lower() or "project"


def _in_project(paths: Iterable[str | Path]) -> tuple[str, list[str]]:
    """The name of the current project, and each path relative to its own worktree or clone."""
    if "" in (paths := list(paths)):
        raise MeshError("usage", "a path is empty", 'pass "." for the whole project')

    top = _git("rev-parse", "--show-toplevel")
    root = Path(top or ".").resolve()
    location = (top and _location_of(root)) or str(root)
    name = _name_in(location)

    def is_checkout(folder: Path) -> bool:
        other = _location_of(folder) if top and os.access(folder / ".git", os.F_OK) else None
        if not other:
            return False
        # A submodule is part of the project, even if their repositories have the same name.
        return other == location if root in folder.parents else _name_in(other) == name

    def relative(path: Path) -> str:
        checkouts = (it for it in (path, *path.parents) if it == root or is_checkout(it))
        return str(path.relative_to(next(checkouts, root)))

    try:
        return name, [relative(Path(path).resolve()) for path in paths]
    except ValueError as error:
        raise MeshError("usage", str(error), "name files or folders of this project") from None


class Reservation(Claim):
    """Paths that this program has reserved. `name` is that of their project."""

    def __init__(
        self, session: Session, paths: Iterable[str | Path], project: str | None, ttl: float
    ) -> None:
        found, self._paths = _in_project(paths)
        super().__init__(session, project or found, ttl)
        self._path = f"reservations/{escape(self.name)}"

    async def _act(self, client: Client, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body = {"action": action, "nonce": self._nonce, "ttl_ms": ms(self._ttl)}
        request = {**body, "paths": self._paths}
        answer = await client.ask("POST", self._path, request, patient=action == "take")
        if action == "take":
            self.fence = answer["fence"]
        self._renewed = asked
