"""A copy of this checkout, in which a test can edit files and replace programs."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = [".ci", ".cargo", "release/gate"]
FILES = [".gitignore", "Cargo.toml", "Cargo.lock", "Makefile", "labs/labs.mk", "release/compat.mk"]


class Checkout:
    """A git repository with the real scripts of the build, and without the sources."""

    def __init__(self, folder: str) -> None:
        self.root = Path(folder, "checkout")
        for name in SCRIPTS:
            shutil.copytree(ROOT / name, self.root / name)
        for name in FILES:
            self.write(name, (ROOT / name).read_text())

        # Nothing is compiled, so no real tool has to start.
        for tool in ["cargo", "rustc", "cc", "node"]:
            self.script(f"../bin/{tool}", "")
        path = f"{folder}/bin:{os.environ['PATH']}"
        self.variables = {"PATH": path, "HOME": folder, "CALLS": f"{folder}/calls"}
        self.run("git", "init").check_returncode()

    def write(self, name: str, text: str) -> Path:
        file = (self.root / name).resolve()
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def script(self, name: str, commands: str) -> Path:
        file = self.write(name, f"#!/bin/sh\n{commands}\n")
        file.chmod(0o755)
        return file

    def run(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        Path(self.variables["CALLS"]).write_text("")
        env = self.variables | variables
        return subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True)

    def calls(self) -> list[str]:
        """The lines that the scripts of the last run have appended to $CALLS."""
        return Path(self.variables["CALLS"]).read_text().splitlines()
