"""The items of a workspace and their public paths, with re-exports followed across its crates."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]
# The versions of rustdoc's JSON that this package can read. Rust 1.100 writes 61.
FORMATS = [61]


class Unreadable(Exception):
    """The JSON has something that this package does not understand."""


def tagged(value: str | Json) -> tuple[str, Any]:
    """Splits a Rust enum in serde's JSON into its variant and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Crate:
    """One JSON file. Its ids mean nothing in another one."""

    def __init__(self, file: Path) -> None:
        whole = json.loads(file.read_bytes())
        if (version := whole["format_version"]) not in FORMATS:
            raise Unreadable(f"{file} has the format {version}; check the changes, and add it")
        self.index: Json = whole["index"]
        self.paths: Json = whole["paths"]
        self.root = Item(self, whole["root"])

    def items(self, ids: Iterable[int | None]) -> list[Item]:
        """The items with these ids, without the private ones."""
        return [Item(self, id) for id in ids if id is not None and str(id) in self.index]


@dataclass(frozen=True)
class Item:
    crate: Crate = field(repr=False)
    id: int

    @property
    def json(self) -> Json:
        return dict(self.crate.index[str(self.id)])

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return tagged(self.json["inner"])[0]

    @property
    def inner(self) -> Any:  # noqa: ANN401
        return tagged(self.json["inner"])[1]

    @property
    def attributes(self) -> Json:
        return dict(map(tagged, self.json["attrs"]))

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]


class Workspace:
    def __init__(self, files: Iterable[Path]) -> None:
        self.shows_hidden = True
        self.crates = {crate.root.name: crate for crate in map(Crate, files)}
        # A crate refers to an item of another one by its kind and the path of its definition.
        self._definitions = {
            (summary["kind"], *summary["path"]): Item(crate, int(id))
            for crate in self.crates.values()
            for id, summary in crate.paths.items()
            if summary["crate_id"] == 0 and id in crate.index
        }

    def without_hidden(self) -> Workspace:
        """The same crates, without the paths and methods that their documentation hides."""
        documented = copy.copy(self)
        documented.shows_hidden = False
        return documented

    def shows(self, item: Item | str) -> bool:
        return self.shows_hidden or isinstance(item, str) or not item.is_hidden

    def resolve(self, crate: Crate, id: int) -> Item | str:
        """The item that `id` means in `crate`, or only a name for one outside the workspace."""
        summary = crate.paths.get(str(id))
        if summary is None or summary["crate_id"] == 0:
            return Item(crate, id) if str(id) in crate.index else "_"
        path: list[str] = summary["path"]
        if path[0] in self.crates:
            return self._definitions.get((summary["kind"], *path), "_")
        # The private modules of other crates change with their versions.
        if path[0] in ("core", "alloc", "std"):
            return "::".join(["std", *path[1:-1][:1], path[-1]])
        return "::".join([path[0], *path[1:][-1:]])

    def public_paths(self, crates: Iterable[str]) -> list[tuple[str, Item | str]]:
        """Each path under which a user of these crates can name something, the shortest first."""
        roots = [self.crates[name].root for name in crates if name in self.crates]
        paths = [path for root in roots for path in self._walk(root.name, root, ())]
        return sorted(paths, key=lambda path: (path[0].count("::"), path[0]))

    def _walk(
        self, path: str, item: Item | str, outer: tuple[Item, ...]
    ) -> Iterator[tuple[str, Item | str]]:
        yield path, item
        if isinstance(item, Item) and item.kind == "module" and item not in outer:
            for name, child in self._exports(item, ()):
                yield from self._walk(f"{path}::{name}", child, (*outer, item))

    def _exports(self, module: Item, outer: tuple[Item, ...]) -> list[tuple[str, Item | str]]:
        """The names in a module or an enum. `outer` has the modules whose `use *` led here."""
        named: list[tuple[str, Item | str]] = []
        globbed: list[tuple[str, Item | str]] = []
        for child in module.crate.items(
            module.inner.get("items") or module.inner.get("variants", [])
        ):
            if not self.shows(child):
                continue
            if child.kind == "use":
                source = child.inner["id"]
                target = "_" if source is None else self.resolve(module.crate, source)
                if not self.shows(target):
                    continue
                if not child.inner["is_glob"]:
                    named.append((child.inner["name"], target))
                elif isinstance(target, str):
                    named.append(("*", target))
                elif target not in outer:
                    globbed += self._exports(target, (*outer, module))
            elif child.kind != "impl" and not (
                child.kind == "module" and child.inner["is_stripped"]
            ):
                named.append((child.name, child))
        names = {name for name, _ in named}
        return named + [(name, item) for name, item in globbed if name not in names]
