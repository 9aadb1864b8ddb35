"""Makes the archive, the wheel, the sdist and the crates from this checkout and a built command."""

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

ROOT = Path(__file__).resolve().parents[1]
CARGO = os.environ.get("CARGO", "cargo")
PACKAGE = [CARGO, "package", "--locked", "--allow-dirty", "--workspace"]
PACKAGE += ["--exclude", "knhk-mesh-fuzz", "--exclude", "knhk-mesh-testkit"]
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


def licences_of_dependencies() -> str:
    """The licences of the crates that are linked into the command."""
    tree = [CARGO, "tree", "--locked", "-p", "knhk-mesh-cli", "-e", "normal,no-proc-macro"]
    linked = {tuple(line.split()[:2]) for line in run(*tree, "--prefix", "none").splitlines()}
    packages = json.loads(run(CARGO, "metadata", "--locked", "--format-version", "1"))["packages"]
    users: dict[str, list[str]] = {}
    for package in packages:
        if package["source"] and (package["name"], f"v{package['version']}") in linked:
            files = sorted(Path(package["manifest_path"]).parent.iterdir())
            files = [it for it in files if it.name.upper().startswith(("LICEN", "COPYING", "NOTI"))]
            texts = [file.read_text(errors="replace") for file in files if file.is_file()]
            for text in texts or [f"The package has no text of its licence: {package['license']}"]:
                users.setdefault(text.strip(), []).append(f"{package['name']} {package['version']}")
    return "".join(f"==== {', '.join(names)}\n\n{text}\n\n" for text, names in users.items())


def archive(binary: Path, name: str, out: Path, work: Path) -> None:
    """Writes an archive whose folders are those of /usr/local."""
    top = work / name
    share, manual = top / "share", top / "share/doc/knhk-mesh"
    for folder in ["docs", "deploy"]:
        shutil.copytree(ROOT / folder, manual / folder)
    for document in DOCUMENTS:
        shutil.copy(ROOT / document, manual)
    (manual / "LICENSES-OF-DEPENDENCIES").write_text(licences_of_dependencies())
    for shell, path in COMPLETIONS.items():
        (share / path).parent.mkdir(parents=True)
        (share / path).write_text(run(binary, "completions", shell))
    run(binary, "man", "--out", share / "man/man1")
    (top / "bin").mkdir()
    shutil.copy(binary, top / "bin/knhk-mesh")

    def of_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "root", "root"
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    with tarfile.open(out / f"{name}.tar.gz", "w:gz", compresslevel=6) as tar:
        # An entry for a folder would change the owner and the mode of one that exists.
        for file in sorted(file for file in top.rglob("*") if file.is_file()):
            tar.add(file, str(file.relative_to(work)), filter=of_root)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.pack", description=__doc__)
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("out", type=Path, help="the folder for the packages")
    options = parser.parse_args()
    binary, out = options.binary.resolve(), options.out.resolve()
    if not (binary.is_file() and os.access(binary, os.X_OK)):
        sys.exit(f"{binary} is not a program")
    version = run(CARGO, "pkgid", "--locked", "-p", "knhk-mesh-cli").strip().rsplit("@", 1)[-1]
    if version not in (said := run(binary, "--version")).split():
        sys.exit(f"{binary} is `{said.strip()}`, and this checkout has the version {version}")
    with tempfile.TemporaryDirectory() as folder:
        work, new = Path(folder), Path(folder, "new")
        print("dist: the wheel and the sdist", flush=True)
        build = [sys.executable, "-m", "build", "--sdist", "--wheel", "-o", str(new)]
        run(*build, "clients/python", env=os.environ | {"KNHK_MESH_BIN": str(binary)})
        print("dist: the archive", flush=True)
        tag = next(new.glob("*.whl")).stem.rsplit("-", 1)[-1]
        archive(binary, f"knhk-mesh-{version}-{tag}", new, work)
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
