"""The facts about an API as text, and the comparison of two such listings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

INDENT = "  "


@dataclass
class Listing:
    # The facts about each path or type.
    facts: dict[str, set[str]] = field(default_factory=dict)

    @staticmethod
    def parse(text: str) -> Listing:
        listing, subject = Listing(), ""
        for line in text.splitlines():
            if line.startswith(INDENT):
                listing.add(subject, line.strip())
            else:
                subject = line
        return listing

    def __str__(self) -> str:
        return "".join(
            f"{subject}\n" + "".join(f"{INDENT}{fact}\n" for fact in sorted(facts))
            for subject, facts in sorted(self.facts.items())
        )

    def add(self, subject: str, *facts: str) -> None:
        self.facts.setdefault(subject, set()).update(facts)

    def defines(self, path: str) -> bool:
        """Whether an item is described under `path`, and not only re-exported there."""
        return any(not fact.startswith(("use ", "mod")) for fact in self.facts.get(path, ()))

    def crates(self) -> list[str]:
        return [path for path, facts in self.facts.items() if "::" not in path and "mod" in facts]


def breaks(released: Listing, current: Listing) -> Iterator[str]:
    """Each change that can break a program that was written against `released`."""
    for subject, before in sorted(released.facts.items()):
        after = current.facts.get(subject)
        if not after:
            yield f"{subject}: is gone"
            continue
        # `requires` is a duty of those who implement a trait, so it may go and must not come.
        for fact in sorted(before - after):
            if not fact.startswith("requires "):
                yield f"{subject}: lost `{fact}`{_successor(fact, after - before)}"
        for fact in sorted(after - before):
            if fact.startswith("requires ") and "implementable" in before:
                yield f"{subject}: now `{fact}`"


def _successor(fact: str, added: set[str]) -> str:
    """The new fact about the same member, as a hint."""

    def member(text: str) -> str:
        for end in "(<{:=":
            text = text.split(end)[0]
        return text

    similar = sorted(one for one in added if member(one) == member(fact))
    return f"\n{INDENT}now `{similar[0]}`" if similar and not fact.startswith("impl ") else ""
