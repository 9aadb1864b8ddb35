"""Checks the links, anchors and pictures of the built pages. It contacts no other host."""

import os
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        # The rest is mdBook's navigation.
        self.feed(file.read_text("utf-8").partition("<main>")[2].partition("</main>")[0])

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            if value and name in ("href", "src"):
                self.links.append(value)


def broken_links(book: Path) -> list[str]:
    pages = {file: Page(file) for file in sorted(book.rglob("*.html"))}
    problems = []
    for file, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue

            target = Path(os.path.normpath(file.parent / (unquote(url.path) or file.name)))
            anchor = unquote(url.fragment)
            if not (target.is_relative_to(book) and target.is_file()):
                problems.append(f"{file.relative_to(book)}: {link}: the book has no such file")
            elif anchor and target in pages and anchor not in pages[target].anchors:
                problems.append(f"{file.relative_to(book)}: {link}: there is no such heading")
    return problems
