"""Reserves files and folders. The project is found as the command line finds it."""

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


def _project() -> tuple[str, Path]:
    """The name and the root of the project of the current folder."""
    top = _git("rev-parse", "--show-toplevel")
    root = Path(top or ".").resolve()
    place = str(root)
    if top:
        common = Path(_git("rev-parse", "--git-common-dir") or root).resolve()
        place = _git("config", "remote.origin.url") or str(common)
    last = re.split("[/:]", place.rstrip("/").removesuffix(".git").rstrip("/"))[-1]
    name = re.sub(r"[^A-Za-z0-9._]", "-", re.sub(r"^[^A-Za-z0-9]+", "", last))
    return name[:64].lower() or "project", root


class Reservation(Claim):
    """Paths that this program has reserved. `name` is that of their project."""

    def __init__(
        self, session: Session, paths: Iterable[str | Path], project: str | None, ttl: float
    ) -> None:
        found, root = _project()
        super().__init__(session, project or found, ttl)
        self._path = f"reservations/{escape(self.name)}"
        try:
            self._paths = [str(Path(path).resolve().relative_to(root)) for path in paths]
        except ValueError as error:
            raise MeshError("usage", str(error), "name files or folders of this project") from None

    async def _act(self, client: Client, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body = {"action": action, "nonce": self._nonce, "ttl_ms": ms(self._ttl)}
        request = {**body, "paths": self._paths}
        answer = await client.ask("POST", self._path, request, patient=action == "take")
        if action == "take":
            self.fence = answer["fence"]
        self._renewed = asked
