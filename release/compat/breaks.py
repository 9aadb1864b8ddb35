"""Reads release/breaks.toml. As a program, it checks that the changelog has each step."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomllib

ROOT = Path(__file__).resolve().parents[2]
LIST = ROOT / "release/breaks.toml"

CLIENT_CHECKS = {"compat-python", "compat-typescript", "compat-new-python", "compat-new-typescript"}
# Each kind of exemption, and the keys below it that some check reads.
EXEMPTIONS = {
    "interface": {
        "configuration.json",
        "flags.json",
        "mcp-tools.json",
        "openapi.json",
        "results.json",
    },
    "tests": CLIENT_CHECKS,
    "patches": CLIENT_CHECKS | {"compat-excerpts", "compat-guides", "compat-rust"},
}


@dataclass(frozen=True)
class Patch:
    """The change that a break asks of a released program. `file` is relative to the repository."""

    file: str
    old: str
    new: str

    def __str__(self) -> str:
        return f"the patch of {self.old!r} in {self.file}"

    def apply(self, tree: Path) -> None:
        path = tree / self.file
        if not path.is_file():
            sys.exit(f"{LIST.name}: {self} names no file that this check reads")

        text = path.read_text()
        if (count := text.count(self.old)) != 1:
            sys.exit(f"{LIST.name}: {self} fits {count} places, and has to fit one")
        path.write_text(text.replace(self.old, self.new))


class Breaks:
    def __init__(self, text: str) -> None:
        document = tomllib.loads(text)
        self._entries: list[dict[str, Any]] = document.pop("break", [])
        if document:
            sys.exit(f"{LIST.name}: {', '.join(document)} is outside of a [[break]]")
        for entry in self._entries:
            _validate(entry)

    @staticmethod
    def read() -> Breaks:
        return Breaks(LIST.read_text())

    def tests(self, check: str) -> list[str]:
        return self._exemptions("tests", check)

    def patches(self, check: str) -> list[Patch]:
        return [Patch(**fields) for fields in self._exemptions("patches", check)]

    def missing_steps(self, changelog: str) -> list[str]:
        """The steps that the newest section lacks. Line breaks do not count."""
        newest = " ".join(changelog.split("\n## ")[1].split())
        steps = [" ".join(entry["step"].split()) for entry in self._entries]
        return [step for step in steps if step not in newest]

    def _exemptions(self, kind: str, check: str) -> list[Any]:
        return [one for entry in self._entries for one in entry.get(kind, {}).get(check, [])]


def _validate(entry: dict[str, Any]) -> None:
    """No check would read a misspelt key, so none would find that it is not needed."""
    if not entry.get("what", "").strip() or not entry.get("step", "").strip():
        sys.exit(f"{LIST.name}: each break needs `what` and `step`: {entry}")

    for kind in entry.keys() - {"what", "step"}:
        if kind not in EXEMPTIONS:
            sys.exit(f"{LIST.name}: there is no key `{kind}`, only {', '.join(EXEMPTIONS)}")

        known = EXEMPTIONS[kind]
        if not isinstance(entry[kind], dict) or not entry[kind].keys() <= known:
            sys.exit(f"{LIST.name}: the keys of `{kind}` are {', '.join(sorted(known))}: {entry}")


def without(patches: list[Patch], left_out: Patch) -> list[Patch]:
    return [patch for patch in patches if patch != left_out]


def unneeded(check: str, exemption: object) -> str:
    return f"{check}: FAILED: it passes without {exemption}, so remove that from {LIST.name}"


def unlisted(check: str) -> str:
    return (
        f"{check}: FAILED: this breaks a program of the last release. Undo the change. "
        f"Only if users gain by it, list it in {LIST.relative_to(ROOT)}"
    )


def main() -> None:
    missing = Breaks.read().missing_steps((ROOT / "CHANGELOG.md").read_text())
    if missing:
        lines = "".join(f"\n  {step}" for step in missing)
        sys.exit(f"compat-breaks: FAILED: the newest section of CHANGELOG.md lacks:{lines}")
    print("compat-breaks: the changelog has each step")


if __name__ == "__main__":
    main()
