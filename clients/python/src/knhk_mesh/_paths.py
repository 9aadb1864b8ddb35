"""Reserves files and folders. The project is found as the command line finds it."""

import os
import re
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from ._claim import Claim
from ._client import Client, Json, escape, ms
from ._errors import Lost, MeshError
from ._session import Session

# How many local clones of clones are followed to their origin. They may form a cycle.
MAX_CLONE_DEPTH = 8
# How many entries of a folder without git are searched for repositories.
MAX_SEARCHED_ENTRIES = 200_000
# In how many further projects one reservation counts. Each costs a request for every renewal.
MAX_OTHER_PROJECTS = 16


def _git(*arguments: str) -> str | None:
    try:
        ended = subprocess.run(["git", *arguments], capture_output=True, stdin=subprocess.DEVNULL)
    except OSError:
        return None
    return None if ended.returncode else ended.stdout.decode(errors="replace").rstrip("\n")


def _remote_of(folder: Path) -> str | None:
    """The URL of `origin`, or else of the first remote."""
    remotes = (_git("-C", str(folder), "remote") or "").splitlines()
    if not remotes:
        return None
    remote = "origin" if "origin" in remotes else remotes[0]
    return _git("-C", str(folder), "config", f"remote.{remote}.url")


def _is_repository(folder: Path) -> bool:
    return os.access(folder / ".git", os.F_OK)


def _location_of(folder: Path) -> str | None:
    """The URL of a repository's remote, or else the path of its `.git`. Worktrees share it."""
    if not (url := _remote_of(folder)):
        common = _git("-C", str(folder), "rev-parse", "--git-common-dir")
        return common and str((folder / common).resolve())

    # The clone of a local clone has that one's folder as its origin, which may have any name.
    for _ in range(MAX_CLONE_DEPTH):
        origin = Path(url)
        further = _remote_of(origin) if origin.is_absolute() and _is_repository(origin) else None
        if not further:
            break
        url = further
    return url


def _name_in(location: str) -> str:
    # `git clone . DIR` leaves the dot in the origin.
    last = re.split("[/:]", os.path.normpath(location).removesuffix(".git").rstrip("/"))[-1]
    name = re.sub(r"[^A-Za-z0-9._]", "-", re.sub(r"^[^A-Za-z0-9]+", "", last))
    return name[:64].lower() or "project"


def _in_project(paths: Sequence[str | Path], here: Path = Path()) -> tuple[str, list[str]]:
    """The name of the project at `here`, and each path relative to its own worktree or clone."""
    if "" in paths:
        raise MeshError("usage", "a path is empty", 'pass "." for the whole project')

    top = _git("-C", str(here), "rev-parse", "--show-toplevel")
    root = Path(top or here).resolve()
    location = (top and _location_of(root)) or str(root)
    name = _name_in(location)

    def is_checkout(folder: Path) -> bool:
        other = _location_of(folder) if top and _is_repository(folder) else None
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


def _repositories_around(path: Path) -> list[Path]:
    """One in the home folder or above it has the user's dotfiles, and does not count."""
    home = Path.home().resolve()
    folders = (path, *path.parents)
    return [it for it in folders if _is_repository(it) and not home.is_relative_to(it)]


def _repositories_below(path: Path) -> Iterator[Path]:
    """The outermost ones. A pattern stands for its folder, and links are not followed."""
    top = Path(*takewhile(lambda part: not re.search("[*?{]", part), path.parts))
    searched = 0
    for folder, inner, files in os.walk(top):
        searched += len(inner) + len(files)
        if searched > MAX_SEARCHED_ENTRIES:
            message = f"{top} is too large to search it for repositories"
            raise MeshError("usage", message, "name smaller folders, or files")

        if Path(folder) != top and _is_repository(Path(folder)):
            inner.clear()
            yield Path(folder)


def _in_other_projects(
    paths: Sequence[str | Path], name: str, own: Sequence[str]
) -> dict[str, list[str]]:
    """The same files as an agent names them that starts in another repository around or inside."""
    found: set[tuple[str, str]] = set()
    for path, inside in zip((Path(it).resolve() for it in paths), own, strict=True):
        around = _repositories_around(path)
        for root in around:
            # The own repository, or another worktree or clone of it, gives the same path.
            other, (relative,) = _in_project([path], root)
            if (other, relative) != (name, inside):
                found.add((other, relative))

        # Within a repository, agents that start below reserve in that one too.
        if not around:
            found |= {(_in_project([], root)[0], ".") for root in _repositories_below(path)}

    by_project: dict[str, list[str]] = {}
    for other, relative in sorted(found):
        by_project.setdefault(other, []).append(relative)
    if len(by_project) > MAX_OTHER_PROJECTS:
        message = f"the paths are in more than {MAX_OTHER_PROJECTS} other repositories"
        raise MeshError("usage", message, "reserve fewer at a time")
    return by_project


class Reservation(Claim):
    """Paths that this program has reserved. `name` is that of their project."""

    def __init__(
        self, session: Session, paths: Sequence[str | Path], project: str | None, ttl: float
    ) -> None:
        name, own = _in_project(paths)
        super().__init__(session, project or name, ttl)

        # The own project comes last, and gives the fence.
        self._projects = {} if project else _in_other_projects(paths, name, own)
        same_name = self._projects.pop(self.name, [])
        self._projects[self.name] = own + same_name

    async def _act(self, client: Client, action: str) -> None:
        asked = (time.monotonic(), time.time())
        if action == "take":
            await self._take_all(client)
        elif action == "release":
            await self._release_all(client, self._projects)
        else:
            for project in self._projects:
                await self._post(client, project, action)
        self._renewed = asked

    async def _take_all(self, client: Client) -> None:
        taken = []
        try:
            for project in self._projects:
                self.fence = (await self._post(client, project, "take"))["fence"]
                taken.append(project)
        except MeshError:
            # Two programs that each kept a part would wait for each other. What is left expires.
            with suppress(MeshError):
                await self._release_all(client, taken)
            raise

    async def _release_all(self, client: Client, projects: Iterable[str]) -> None:
        for project in projects:
            with suppress(Lost):
                await self._post(client, project, "release")

    async def _post(self, client: Client, project: str, action: str) -> Json:
        body = {"action": action, "nonce": self._nonce, "ttl_ms": ms(self._ttl)}
        request = {**body, "paths": self._projects[project]}
        path = f"reservations/{escape(project)}"
        return await client.ask("POST", path, request, patient=action == "take")
