"""Checks that the Rust API has all that a release had, or prints its listing."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from .facts import describe, promise
from .listing import Listing, breaks
from .workspace import Unreadable, Workspace


def check(workspace: Workspace, file: Path) -> int:
    released = Listing.parse(file.read_text())
    if not released.crates():
        sys.exit(f"compat-api: {file} lists no crate")
    found = list(breaks(released, describe(workspace, released.crates(), released)))
    for text in found:
        print(text)
    if found:
        print(
            f"compat-api: FAILED: {len(found)} changes. Undo them. Only if no program can notice "
            f"one, change its line in {file}, and say why in the commit."
        )
        return 1
    print(f"compat-api: all {sum(map(len, released.facts.values()))} facts of the release hold")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python3 -m release.api", description=__doc__)
    parser.add_argument("files", type=Path, nargs="+", help="rustdoc's JSON of all library crates")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--check", type=Path, metavar="FILE", help="the listing of the release")
    action.add_argument("--list", nargs="+", metavar="CRATE", help="the crates with a stable API")
    parser.add_argument(
        "--since", type=Path, metavar="FILE", help="with --list: keep this listing's hidden items"
    )
    options = parser.parse_args()
    try:
        workspace = Workspace(options.files)
        if options.check:
            return check(workspace, options.check)
        if missing := set(options.list) - set(workspace.crates):
            parser.error(f"no file describes the crate {min(missing)}")
        released = Listing.parse(options.since.read_text()) if options.since else Listing()
        print(promise(workspace, options.list, released), end="")
    except Unreadable as why:
        sys.exit(f"compat-api: release/api cannot read this output of rustdoc: {why}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
