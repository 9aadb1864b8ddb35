"""Copies the pages, and the files that they link to, into one source folder for mdBook.

mdBook reads nothing outside that folder. The copy has the layout of the repository, so a relative
link that leaves docs/ works in both.
"""

import os
import re
import shutil
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

CONTENTS = Path("docs/SUMMARY.md")
DECISIONS = Path("docs/adr")
# Each page in these folders has to be in the contents.
FOLDERS = ["docs", "labs"]
PICTURES = {".svg", ".png"}
# Code is matched too, so that what looks like a link in it stays as it is.
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?P<target>[^()\s]+)\)", re.DOTALL)


def name_in_book(file: Path) -> Path:
    if file.name == "README.md":
        return file.with_name("index.md")
    if file.suffix == ".md" or file.suffix in PICTURES:
        return file

    # A browser would download a source file instead of showing it.
    return file.with_name(f"{file.name}.txt")


class Pages:
    """All paths of pages are relative to `root`."""

    def __init__(self, root: Path, source: Path) -> None:
        self.root = root
        self.source = source
        self.linked: set[Path] = set()
        self.problems: list[str] = []

    def copy(self) -> None:
        self._write(CONTENTS, self._contents(), Path("SUMMARY.md"))
        listed = set(self.linked)
        for page in sorted(listed):
            self._write(page, (self.root / page).read_text("utf-8"), name_in_book(page))

        needed = set(self.linked)
        for folder in FOLDERS:
            for page in (self.root / folder).rglob("*.md"):
                if not {"target", "node_modules"} & set(page.relative_to(self.root).parts):
                    needed.add(page.relative_to(self.root))

        for file in sorted(needed - listed - {CONTENTS}):
            if file.suffix == ".md":
                self.problems.append(f"{file}: this page is missing from {CONTENTS}")
                continue
            copy = self.source / name_in_book(file)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(self.root / file, copy)

    def _contents(self) -> str:
        """Adds the design decisions, so that a new one needs a line only in their index."""
        lines = []
        for line in (self.root / CONTENTS).read_text("utf-8").splitlines():
            lines.append(line)
            if not line.endswith("(adr/README.md)"):
                continue

            index = (self.root / DECISIONS / "README.md").read_text("utf-8")
            for file in sorted((self.root / DECISIONS).glob("[0-9]*.md")):
                title = file.read_text("utf-8").partition("\n")[0].removeprefix("# ")
                lines.append(f"  - [{title}](adr/{file.name})")
                if f"({file.name})" not in index:
                    self.problems.append(f"{DECISIONS}/README.md: {file.name} is not listed")
        return "\n".join(lines)

    def _write(self, page: Path, text: str, name: Path) -> None:
        copy = self.source / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(CODE_OR_LINK.sub(partial(self._link, page, name.parent), text), "utf-8")

    def _link(self, page: Path, new_folder: Path, match: re.Match[str]) -> str:
        url = urlsplit(match["target"] or "")
        if url.scheme or url.netloc or not url.path:
            return match[0]

        file = Path(os.path.normpath(page.parent / unquote(url.path)))
        if (self.root / file).is_dir():
            file /= "README.md"
        if file.is_absolute() or ".." in file.parts or not (self.root / file).is_file():
            self.problems.append(f"{page}: {match['target']}: the repository has no file {file}")
            return match[0]

        self.linked.add(file)
        path = os.path.relpath(name_in_book(file), new_folder)
        return f"](<{url._replace(path=path).geturl()}>)"
