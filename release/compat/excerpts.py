"""Checks the types of the Python and JavaScript in the released pages with today's clients.

Most of those blocks are parts of programs, or need a model, so no test runs them. This finds the
imports, methods and options in them that are gone.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from pathlib import Path

from .breaks import ROOT, Breaks, Patch, unlisted, unneeded, without
from .programs import blocks, copy, empty_tree, pages_of

CHECK = "compat-excerpts"
TYPESCRIPT = "clients/typescript"

# What a block takes from the text around it.
PYTHON_CONTEXT = """import knhk_mesh, knhk_mesh.sync
from knhk_mesh import current_task
from knhk_mesh.sync import connect
mesh: knhk_mesh.sync.Mesh
"""
TYPESCRIPT_CONTEXT = 'declare const mesh: import("knhk-mesh").Mesh;\nexport {};\n'
ASYNC_CLIENT = re.compile(r"(async def \w+\((?:mesh|coder|reviewer))\b")

# The blocks have no annotations, and use names that they do not define. So only some errors count.
PYTHON_ERRORS = re.compile(
    r'\[(attr-defined|call-arg|call-overload)\]$|module named "knhk_mesh|[Ii]nvalid syntax'
)
TYPESCRIPT_NOISE = re.compile(r"Cannot find name|No value exists in scope|Type 'unknown'")


def write_blocks(pages: list[Path], language: str, folder: Path, suffix: str) -> list[Path]:
    """Writes each block of a language into a file that is named after its page."""
    files = []
    for page in pages:
        name = re.sub(r"\W", "_", f"{page.parent.name}_{page.stem}")
        found = [code for kind, code in blocks(page.read_text()) if kind == language]
        for number, code in enumerate(found, 1):
            file = folder / f"{name}_{number}{suffix}"
            file.write_text(code)
            files.append(file)

    if not files:
        sys.exit(f"{CHECK}: FAILED: the release has no block of {language}")
    return files


def errors_of(command: list[str | Path], folder: Path) -> list[str]:
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True)
    errors = [line for line in done.stdout.splitlines() if " error" in line]
    if done.returncode and not errors:
        sys.exit(f"{done.stdout}{CHECK}: FAILED: {command[0]} has ended with {done.returncode}")
    return errors


def python_errors(pages: list[Path], tree: Path) -> list[str]:
    copy(ROOT / "clients/python/src", ["knhk_mesh"], tree)
    files = write_blocks(pages, "python", tree, ".py")
    for file in files:
        file.write_text(PYTHON_CONTEXT + ASYNC_CLIENT.sub(r"\1: knhk_mesh.Mesh", file.read_text()))

    options = ["--check-untyped-defs", "--follow-imports=silent", "--no-error-summary"]
    mypy = ROOT / "target/clients/bin/mypy"
    errors = errors_of([mypy, f"--cache-dir={ROOT}/target/compat/mypy", *options, *files], tree)
    return [error for error in errors if PYTHON_ERRORS.search(error)]


def typescript_errors(pages: list[Path], tree: Path) -> list[str]:
    copy(ROOT / TYPESCRIPT, ["package.json", "tsconfig.json", "src"], tree)
    (tree / "node_modules").symlink_to(ROOT / TYPESCRIPT / "node_modules")
    for file in write_blocks(pages, "js", tree / "src", ".ts"):
        code = TYPESCRIPT_CONTEXT + file.read_text()
        file.write_text(code.replace('"knhk-mesh"', '"./index.js"'))

    errors = errors_of([tree / "node_modules/.bin/tsc", "--noEmit"], tree)
    return [error for error in errors if not TYPESCRIPT_NOISE.search(error)]


def errors_with(source: Path, patches: list[Patch]) -> list[str]:
    tree = empty_tree(CHECK)
    names = pages_of(source)
    copy(source, names, tree)
    for patch in patches:
        patch.apply(tree)

    pages = [tree / name for name in names]
    return python_errors(pages, tree) + typescript_errors(pages, tree)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.compat.excerpts", description=__doc__)
    parser.add_argument("source", type=Path, help="the source of the release")
    source = parser.parse_args().source
    patches = Breaks.read().patches(CHECK)

    if errors := errors_with(source, patches):
        sys.exit(
            "\n".join([*errors, f"These files are in target/compat/{CHECK}.", unlisted(CHECK)])
        )

    for patch in patches:
        if not errors_with(source, without(patches, patch)):
            sys.exit(unneeded(CHECK, patch))
    print(f"{CHECK}: today's clients have all that the released pages use")


if __name__ == "__main__":
    main()
