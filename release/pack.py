"""Makes an archive and a wheel for each target, and the sdist and the crates of this checkout."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from .build import ROOT, TARGETS, build

CARGO = os.environ.get("CARGO", "cargo")
PACKAGE = [CARGO, "package", "--locked", "--allow-dirty", "--workspace"]
PACKAGE += ["--exclude", "knhk-mesh-fuzz", "--exclude", "knhk-mesh-testkit"]
PACKAGE += ["--exclude", "knhk-mesh-machine", "--exclude", "knhk-mesh-explore"]
COMPLETIONS = {
    "bash": "bash-completion/completions/knhk-mesh",
    "fish": "fish/vendor_completions.d/knhk-mesh.fish",
    "zsh": "zsh/site-functions/_knhk-mesh",
}
DOCUMENTS = ["README.md", "CHANGELOG.md", "ARCHITECTURE.md", "LICENSE-MIT", "LICENSE-APACHE"]


def run(*words: str | Path, cwd: Path = ROOT, env: dict[str, str] | None = None) -> str:
    """The output of a command that has to succeed."""
    ended = subprocess.run(words, cwd=cwd, env=env, capture_output=True, text=True, timeout=7200)
    if ended.returncode:
        sys.exit(f"{' '.join(map(str, words))} failed:\n{ended.stdout}{ended.stderr}")
    return ended.stdout


def licences_of_dependencies(target: str) -> str:
    """The licences of the crates that are linked into the command for `target`."""
    tree = [CARGO, "tree", "--locked", "-p", "knhk-mesh-cli", "-e", "normal,no-proc-macro"]
    tree += ["--target", target]
    linked = {tuple(line.split()[:2]) for line in run(*tree, "--prefix", "none").splitlines()}
    packages = json.loads(run(CARGO, "metadata", "--locked", "--format-version", "1"))["packages"]
    users: dict[str, list[str]] = {}
    for package in packages:
        if package["source"] and (package["name"], f"v{package['version']}") in linked:
            folder = Path(package["manifest_path"]).parent
            # The C library in a `-sys` crate has its own licence.
            vendored = folder.glob("*/LICENSE") if package["name"].endswith("-sys") else []
            files = sorted([*folder.iterdir(), *vendored])
            files = [it for it in files if it.name.upper().startswith(("LICEN", "COPYING", "NOTI"))]
            texts = [file.read_text(errors="replace") for file in files if file.is_file()]
            for text in texts or [f"The package has no text of its licence: {package['license']}"]:
                users.setdefault(text.strip(), []).append(f"{package['name']} {package['version']}")
    return "".join(f"==== {', '.join(names)}\n\n{text}\n\n" for text, names in users.items())


def shared_files(native: Path, top: Path) -> None:
    """Writes what all archives have. `native` is the command for this machine."""
    share, manual = top / "share", top / "share/doc/knhk-mesh"
    for folder in ["docs", "deploy", "clients/python/examples"]:
        shutil.copytree(ROOT / folder, manual / folder, ignore=shutil.ignore_patterns("*.pyc"))
    for document in DOCUMENTS:
        shutil.copy(ROOT / document, manual)
    for shell, path in COMPLETIONS.items():
        (share / path).parent.mkdir(parents=True)
        (share / path).write_text(run(native, "completions", shell))
    run(native, "man", "--out", share / "man/man1")


def archive(binary: Path, target: str, name: str, out: Path, top: Path) -> None:
    """Adds the command to `top`, and writes an archive whose folders are those of /usr/local."""
    licences = top / "share/doc/knhk-mesh/LICENSES-OF-DEPENDENCIES"
    licences.write_text(licences_of_dependencies(target))
    (top / "bin").mkdir(exist_ok=True)
    shutil.copy(binary, top / "bin/knhk-mesh")

    def of_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "root", "root"
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    with tarfile.open(out / f"{name}.tar.gz", "w:gz", compresslevel=6) as tar:
        # An entry for a folder would change the owner and the mode of one that exists.
        for file in sorted(file for file in top.rglob("*") if file.is_file()):
            tar.add(file, f"{name}/{file.relative_to(top)}", filter=of_root)


def python_package(kind: str, binary: Path, out: Path) -> Path:
    """Builds the wheel or the sdist."""
    before = set(out.glob("*"))
    variables = os.environ | {"KNHK_MESH_BIN": str(binary)}
    run(sys.executable, "-m", "build", f"--{kind}", "-o", out, "clients/python", env=variables)
    (made,) = set(out.glob("*")) - before
    return made


def version_of(binary: Path) -> str:
    """The version of the command, which has to be that of this checkout."""
    version = run(CARGO, "pkgid", "--locked", "-p", "knhk-mesh-cli").strip().rsplit("@", 1)[-1]
    try:
        said = run(binary, "--version")
    except OSError as error:
        sys.exit(f"{binary} is not a program for this machine: {error.strerror}")
    if version not in said.split():
        sys.exit(f"{binary} is `{said.strip()}`, and this checkout has the version {version}")
    return version


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.pack", description=__doc__)
    parser.add_argument("out", type=Path, help="the folder for the packages")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--binary", type=Path, help="pack only this program, and build nothing")
    source.add_argument("--target", action="append", choices=TARGETS, help="default: all")
    parser.add_argument("--profile", default="release", help="cargo's profile; dev is unoptimised")
    options = parser.parse_args()
    out, targets = options.out.resolve(), options.target or TARGETS
    host = run(CARGO, "-vV").split("\nhost: ")[1].split()[0]
    if options.binary:
        binaries = {host: options.binary.resolve()}
    elif host not in targets:
        sys.exit(
            f"The command for this machine, {host}, writes the manual pages. Add it to TARGETS, "
            "or build it yourself and run `make dist BINARY=FILE`."
        )
    else:
        profile = "dev" if options.profile == "debug" else options.profile
        binaries = {target: build(target, profile) for target in dict.fromkeys(targets)}
    version = version_of(binaries[host])
    with tempfile.TemporaryDirectory() as folder:
        work, new = Path(folder), Path(folder, "new")
        shared_files(binaries[host], work / "archive")
        for target, binary in binaries.items():
            print(f"dist: the wheel and the archive for {target}", flush=True)
            tag = python_package("wheel", binary, new).stem.rsplit("-", 1)[-1]
            archive(binary, target, f"knhk-mesh-{version}-{tag}", new, work / "archive")
        print("dist: the sdist", flush=True)
        python_package("sdist", binaries[host], new)
        print("dist: the crates", flush=True)
        run(*PACKAGE, "--no-verify", "--target-dir", work / "target")
        for crate in (work / "target/package").glob("*.crate"):
            shutil.copy(crate, new)
        files = sorted(new.iterdir())
        sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
        (new / "SHA256SUMS").write_text("".join(sums))
        # Only the packages of an earlier run are removed, whatever else is in the folder.
        if (out / "SHA256SUMS").exists():
            for line in (out / "SHA256SUMS").read_text().splitlines():
                if (name := Path(line.split()[-1]).name).startswith("knhk"):
                    (out / name).unlink(missing_ok=True)
        out.mkdir(parents=True, exist_ok=True)
        for file in sorted(new.iterdir()):
            print(shutil.copy(file, out))


if __name__ == "__main__":
    main()
