"""Builds target/book with the mdBook that MDBOOK names, and fails if it has a problem."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .links import broken_links
from .pages import Pages

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def build(root: Path, book: Path) -> list[str]:
    """Returns the problems."""
    with tempfile.TemporaryDirectory() as folder:
        pages = Pages(root, Path(folder, "src"))
        pages.copy()
        if pages.problems:
            return pages.problems

        for name in ["book.toml", "book.css"]:
            shutil.copy(HERE / name, folder)
        command = [os.environ.get("MDBOOK", "mdbook"), "build", folder, "--dest-dir", str(book)]
        env = os.environ | {"MDBOOK_LOG": "warn"}
        built = subprocess.run(command, env=env, stderr=subprocess.PIPE, text=True)

    # A warning counts, because text such as <NAME> is taken for HTML and vanishes.
    problems = built.stderr.splitlines()
    if built.returncode:
        return [*problems, f"mdBook has failed with exit code {built.returncode}"]
    return problems + broken_links(book)


def main() -> None:
    if problems := build(ROOT, ROOT / "target/book"):
        sys.exit("\n".join(problems))
    print("book: no link is broken; open target/book/index.html")


if __name__ == "__main__":
    main()
