"""Checks that the Rust programs of a release compile with today's crates.

Standard input is the JSON of a `cargo check` of the workspace, which names the checked libraries.
rustc gets those directly. A crate for the programs would select other features of the
dependencies, and cargo would check most of them again.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from .breaks import ROOT, Breaks, Patch, unlisted, unneeded, without
from .programs import blocks, copy, empty_tree, pages_of

CHECK = "compat-rust"
FRONT_PAGES = [f"crates/{crate}/src/lib.rs" for crate in ("mesh", "gateway", "telemetry")]
SOURCES = [*FRONT_PAGES, "crates/mesh/examples/*.rs", "crates/telemetry/examples/*.rs"]
# This is from today's checkout.
PROSE = "release/compat/prose.rs"
LIBRARIES = {"knhk_mesh", "knhk_mesh_gateway", "knhk_mesh_telemetry", "tempfile", "tokio"}

# A block without a function continues a program that has a running node.
AROUND_STATEMENTS = """use knhk_mesh::*;
async fn statements(mesh: Mesh) -> Result<(), Box<dyn std::error::Error>> {{
{code}
Ok(())
}}
"""


def library_flags(messages: Iterable[str]) -> list[str]:
    """The flags with which rustc finds the libraries that cargo's messages name."""
    libraries: dict[str, list[Path]] = {}
    folders: set[Path] = set()
    for line in messages:
        message = json.loads(line)
        if message["reason"] != "compiler-artifact" or message["profile"]["test"]:
            continue

        files = [Path(name) for name in message["filenames"]]
        folders.update(file.parent for file in files)
        target = message["target"]
        if target["name"] in LIBRARIES and target["kind"] == ["lib"]:
            libraries[target["name"]] = files

    if missing := LIBRARIES - libraries.keys():
        sys.exit(f"{CHECK}: FAILED: cargo has not checked {', '.join(sorted(missing))}")
    flags = [f"--extern={name}={file}" for name, files in libraries.items() for file in files]
    return flags + [f"-Ldependency={folder}" for folder in sorted(folders)]


def programs_in(name: str, text: str) -> list[str]:
    """The programs of an example, a page of the manual, or the front page of a crate."""
    if name in FRONT_PAGES:
        page = "".join(re.findall(r"(?m)^//! ?(.*\n)", text))
        found = [code for language, code in blocks(page) if language in ("", "no_run", "rust")]
        # rustdoc hides the lines that begin with `#`, and compiles them.
        found = [re.sub(r"(?m)^ *#( |$)", "", code) for code in found]
    elif name.endswith(".md"):
        found = [code for language, code in blocks(text) if language == "rust"]
    else:
        return [text]

    return [code if "fn " in code else AROUND_STATEMENTS.format(code=code) for code in found]


def errors_in(tree: Path, name: str, flags: list[str]) -> list[str]:
    """What rustc says about each program of a file; nothing for one that compiles."""
    # Warnings are no breaks, and a later compiler has new ones.
    rustc = ["rustc", "--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow"]
    errors = []
    for number, code in enumerate(programs_in(name, (tree / name).read_text()), 1):
        program = tree / f"{name}.{number}"
        program.write_text(code)
        command = [*rustc, "--crate-name=program", f"--out-dir={tree}", *flags, str(program)]
        done = subprocess.run(command, stderr=subprocess.PIPE, text=True)
        errors.append(done.stderr if done.returncode else "")
    return errors


def lay_out(source: Path, patches: list[Patch]) -> tuple[Path, list[str]]:
    """Returns a folder with the patched files, and their names."""
    names = pages_of(source)
    for pattern in SOURCES:
        files = sorted(source.glob(pattern))
        if not files:
            sys.exit(f"{CHECK}: FAILED: {source} has no file {pattern}")
        names += [str(file.relative_to(source)) for file in files]

    tree = empty_tree(CHECK)
    copy(source, names, tree)
    copy(ROOT, [PROSE], tree)
    for patch in patches:
        patch.apply(tree)
    return tree, [*names, PROSE]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.compat.rust", description=__doc__)
    parser.add_argument("source", type=Path, help="the source of the release")
    source = parser.parse_args().source
    flags = library_flags(sys.stdin)
    patches = Breaks.read().patches(CHECK)

    tree, names = lay_out(source, patches)
    errors = [error for name in names for error in errors_in(tree, name, flags)]
    if any(errors):
        sys.exit("".join(errors) + unlisted(CHECK))

    for patch in patches:
        tree, _ = lay_out(source, without(patches, patch))
        if not any(errors_in(tree, patch.file, flags)):
            sys.exit(unneeded(CHECK, patch))
    print(f"{CHECK}: all {len(errors)} programs compile")


if __name__ == "__main__":
    main()
