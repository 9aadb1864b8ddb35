"""Installs each package of `make dist` outside the checkout, and runs the README's examples."""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from labs.harness.node import environment_in
from labs.harness.waiting import until

from .build import ROOT
from .pack import CARGO, COMPLETIONS, PACKAGE, run

README = (ROOT / "README.md").read_text()
LICENCES = ["LICENSE-MIT", "LICENSE-APACHE"]
# How many seconds an example may take to print what it should.
TIMEOUT = 30
# Patterns for the tags of this machine's packages, and of those for Arm Linux.
NATIVE = f"*{'macosx' if sys.platform == 'darwin' else 'linux'}*_{platform.machine()}"
ARM = "*linux*_aarch64"


@dataclass
class Trial:
    dist: Path
    # An empty folder outside the checkout.
    work: Path
    profile: str
    target: Path

    def one(self, pattern: str) -> Path:
        found = list(self.dist.glob(pattern))
        need(len(found) == 1, f"{self.dist} has {len(found)} of {pattern}: run `make dist`")
        return found[0]

    def for_a_build(self) -> dict[str, str]:
        """Variables with which cargo takes the dependencies from `target`, but none of our crates:
        it would take those of another folder for fresh if their sources here are older."""
        for folder in self.target.glob("*/build/knhk-mesh*"):
            shutil.rmtree(folder)
        kept = {name: text for name, text in os.environ.items() if not name.startswith("KNHK_")}
        return kept | {"CARGO_TARGET_DIR": str(self.target), "KNHK_MESH_PROFILE": self.profile}

    def install(self, source: str | Path, *, compiles: bool) -> None:
        """Installs the Python package in a new environment, and runs the examples."""
        python = self.work / "env/bin/python"
        run(sys.executable, "-m", "venv", "--without-pip", self.work / "env")
        pip = [sys.executable, "-m", "pip", "--python", str(python), "install", "--no-cache-dir"]
        run(*pip, source, cwd=self.work, env=self.for_a_build() if compiles else None)
        self.shell_example(python.parent)
        for code in re.findall(r"```python\n(.*?)```", README, re.S):
            self.python_example(python, code)

    def python_example(self, python: Path, code: str) -> None:
        variables = self.for_a_user(python.parent)
        try:
            printed = run(python, "-c", code, cwd=self.work, env=variables)
        finally:
            subprocess.run(["knhk-mesh", "down"], env=variables, capture_output=True, timeout=600)
        expected = re.findall(r"print\(.*  # (.*)", code)
        need(printed.splitlines() == expected, f"the example in Python prints {printed!r}")

    def for_a_user(self, programs: Path) -> dict[str, str]:
        of_qemu = {name: text for name, text in os.environ.items() if name.startswith("QEMU_")}
        return environment_in(self.work, programs) | of_qemu | {"KNHK_MESH_BIND": "127.0.0.1:0"}

    def shell_example(self, programs: Path) -> None:
        guide = (ROOT / "docs/MACHINES.md").read_text()
        section = guide.split("\n## Two nodes on one machine\n")[1].split("\n## ")[0]
        session, end = re.findall(r"```sh\n(.*?)```", section, re.S)
        variables = self.for_a_user(programs)

        def attempt(script: str) -> str:
            line = ["/bin/sh", "-c", script]
            return subprocess.run(
                line, cwd=self.work, env=variables, capture_output=True, text=True, timeout=600
            ).stdout

        def await_output(command: str, expected: str) -> None:
            """A write needs a moment to reach the other node."""
            if not until(lambda: attempt(command) == expected, TIMEOUT):
                need(False, f"`{command}` prints {attempt(command)!r}")

        try:
            for command, expected in re.findall(r"^([^#\n].*)\n(?:# (.*\n))?", session, re.M):
                if expected:
                    await_output(command, expected)
                else:
                    run("/bin/sh", "-c", command, cwd=self.work, env=variables)
        finally:
            attempt(end)


def need(holds: object, otherwise: str) -> None:
    if not holds:
        sys.exit(f"dist-check: FAILED: {otherwise}")


def unpack(file: Path, folder: Path) -> Path:
    """Unpacks an archive that has one folder and no links, and returns the folder."""
    with tarfile.open(file) as tar:
        need(all(it.isfile() or it.isdir() for it in tar), f"{file.name} has a link")
        top = tar.getnames()[0].split("/")[0]
    run("tar", "-xzf", file, "-C", folder)
    return folder / top


def archive(trial: Trial, tag: str = NATIVE) -> None:
    top = unpack(trial.one(f"knhk-mesh-{tag}.tar.gz"), trial.work)
    wanted = [*COMPLETIONS.values(), "man/man1/knhk-mesh.1", "man/man1/knhk-mesh-up.1"]
    wanted += [f"doc/knhk-mesh/{name}" for name in [*LICENCES, "LICENSES-OF-DEPENDENCIES"]]
    for name in wanted:
        file = top / "share" / name
        need(file.is_file() and file.stat().st_size, f"the archive lacks {name}")
    trial.shell_example(top / "bin")


def wheel(trial: Trial) -> None:
    trial.install(trial.one(f"{NATIVE}.whl"), compiles=False)


def arm_archive(trial: Trial) -> None:
    archive(trial, ARM)


def arm_wheel(trial: Trial) -> None:
    """Only the command is emulated. This machine's pip takes the wheel under another tag."""
    file = trial.one(f"{ARM}.whl")
    renamed = trial.work / f"{file.stem.rsplit('-', 1)[0]}-any.whl"
    trial.install(shutil.copy(file, renamed), compiles=False)


def tags(trial: Trial) -> None:
    """Checks the packages of all targets, as far as that is possible without running them."""
    wheels, source = sorted(trial.dist.glob("*.whl")), trial.one("knhk_mesh-*.tar.gz")
    need(wheels, f"{trial.dist} has no wheel: run `make dist`")
    run(sys.executable, "-m", "twine", "check", "--strict", *wheels, source)
    for file in wheels:
        tag = file.stem.rsplit("-", 1)[-1]
        with zipfile.ZipFile(file) as opened:
            paths = {Path(path).name: path for path in opened.namelist()}
            need(set(LICENCES) <= set(paths), f"{file.name} lacks a licence")
            program = opened.read(paths["knhk-mesh"])
        top = unpack(trial.one(f"knhk-mesh-*-{tag}.tar.gz"), trial.work)
        need((top / "bin/knhk-mesh").read_bytes() == program, f"{top.name} has another command")
        if not tag.startswith("macosx_"):
            said = " ".join(run(sys.executable, "-m", "auditwheel", "show", file).split())
            need(tag.startswith("manylinux_") and f'platform tag: "{tag}"' in said, said)


def contents(trial: Trial) -> None:
    """What shows without a compiler that the sdist and the crates are whole."""
    source = unpack(trial.one("knhk_mesh-*.tar.gz"), trial.work)
    need(all((source / name).is_file() for name in LICENCES), "the sdist lacks a licence")
    run(CARGO, "metadata", "--locked", "--format-version", "1", cwd=source / "rust")
    packed = [unpack(file, trial.work) for file in trial.dist.glob("*.crate")]
    manifests = ROOT.glob("crates/*/Cargo.toml")
    published = [it for it in manifests if "publish = false" not in it.read_text()]
    need(len(packed) == len(published), "a crate is missing")
    for crate in [*packed, *source.glob("rust/crates/*")]:
        wanted = [*LICENCES, "README.md"]
        if "telemetry" in crate.name:
            wanted += ["registry/mesh-networking-schema.yaml"]
            wanted += ["grafana/dashboards/global_overview.json"]
        for name in wanted:
            need((crate / name).is_file(), f"{crate.name} lacks {name}")
        for file in [*crate.glob("src/**/*.rs"), *crate.glob("build.rs")]:
            shipped = file.read_text().split("#[cfg(test)]\nmod tests {")[0]
            for path in re.findall(r'include_\w+!\(\s*(?:concat!\(\s*)?"([^"]+)"', shipped):
                included = (file.parent / path).resolve()
                is_inside = included.exists() and included.is_relative_to(crate.resolve())
                need(is_inside, f"{file.relative_to(trial.work)} includes {path}")


def sdist(trial: Trial) -> None:
    trial.install(trial.one("knhk_mesh-*.tar.gz"), compiles=True)


def git(trial: Trial) -> None:
    """Installs the last commit, as pip does from any git URL."""
    commit = run("git", "rev-parse", "HEAD").strip()
    trial.install(f"git+{ROOT.as_uri()}@{commit}#subdirectory=clients/python", compiles=True)


def crates(trial: Trial) -> None:
    """Lets cargo build each crate from its package."""
    run(*PACKAGE, env=trial.for_a_build())


QUICK: list[Callable[[Trial], None]] = [archive, wheel, tags, contents]
COMPILING: list[Callable[[Trial], None]] = [sdist, git, crates]
# The last two need release/with-qemu.
ALL: list[Callable[[Trial], None]] = [*QUICK, *COMPILING, arm_archive, arm_wheel]
CHECKS = {check.__name__.replace("_", "-"): check for check in ALL}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.check", description=__doc__)
    parser.add_argument("dist", type=Path, help="the folder of the packages")
    parser.add_argument("checks", nargs="*", help=f"{' '.join(CHECKS)}; quick: the first four")
    parser.add_argument("--profile", default="release", help="cargo's profile, such as dev")
    parser.add_argument("--target-dir", type=Path, default="target/dist-check")
    options = parser.parse_intermixed_args()
    names: list[str] = []
    for name in options.checks or [check.__name__ for check in [*QUICK, *COMPILING]]:
        names += [check.__name__ for check in QUICK] if name == "quick" else [name]
    if unknown := [name for name in names if name not in CHECKS]:
        parser.error(f"there is no check {unknown[0]}, only: quick {' '.join(CHECKS)}")
    profile = "dev" if options.profile == "debug" else options.profile
    for name in names:
        print(f"dist-check: {name} ...", end=" ", flush=True)
        began = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="knhk-") as work:
            trial = Trial(options.dist.resolve(), Path(work), profile, options.target_dir.resolve())
            try:
                CHECKS[name](trial)
            finally:
                # Nor may a later build of the checkout take these crates for its own.
                if CHECKS[name] in COMPILING:
                    trial.for_a_build()
        print(f"passed in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
