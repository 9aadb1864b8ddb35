"""Copies the programs of a release, finds them in its pages, and compares them with today's."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from .breaks import ROOT

FENCED = re.compile(r"^ *```(.*)\n((?:.*\n)*?) *```$", re.MULTILINE)
# The table of symptoms has a command in the last cell of a row.
LAST_CELL = re.compile(r"`([^`\n]+)` \|$", re.MULTILINE)
BUILT = shutil.ignore_patterns("__pycache__", "dist", "node_modules")


def empty_tree(check: str) -> Path:
    """The folder in which a check lays out its programs as the repository does."""
    tree = ROOT / "target/compat" / check
    if tree.exists():
        shutil.rmtree(tree)
    tree.mkdir(parents=True)
    return tree


def copy(checkout: Path, names: Iterable[str], tree: Path) -> None:
    """Copies files and folders to the same places in `tree`, and replaces what is there."""
    for name in names:
        origin, target = checkout / name, tree / name
        if target.is_dir():
            shutil.rmtree(target)

        target.parent.mkdir(parents=True, exist_ok=True)
        if origin.is_dir():
            shutil.copytree(origin, target, ignore=BUILT)
        else:
            shutil.copy(origin, target)


def pages_of(checkout: Path) -> list[str]:
    """The pages for users. Those about upgrades promise nothing."""
    patterns = ["README.md", "docs/*.md", "docs/reference/*.md", "clients/*/README.md"]
    names = [str(file.relative_to(checkout)) for it in patterns for file in checkout.glob(it)]
    return sorted(name for name in names if not name.startswith("docs/UPGRADING"))


def blocks(page: str) -> list[tuple[str, str]]:
    """The language and the code of each fenced block."""
    return FENCED.findall(page)


def has_same_programs(released: Path, today: Path) -> bool:
    """Whether two files are equal. In a page, the prose may differ."""
    if not today.is_file():
        return False
    if released.suffix != ".md":
        return released.read_bytes() == today.read_bytes()

    old, new = released.read_text(), today.read_text()
    return blocks(old) == blocks(new) and LAST_CELL.findall(old) == LAST_CELL.findall(new)
