"""Builds and runs programs in a new crate, as a user of the library does.

The crate is outside the workspace, so it has neither our lock file nor our .cargo folder, and gets
the newest dependencies that the manifests allow. Only its target folder is kept between runs.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parents[1]
CONFIGURATIONS = ["flat_mesh", "single_region_mesh", "multi_region_leaders", "hierarchical"]
EXAMPLES = ["crates/mesh/examples/configurations.rs", "crates/telemetry/examples/components.rs"]
# How many seconds a program may run.
TIMEOUT = 300

MANIFEST = """[package]
name = "{name}"
version = "0.1.0"
edition = "2024"

[workspace]

[dependencies]
{dependencies}
"""


def fail(why: str) -> NoReturn:
    sys.exit(f"outside: FAILED: {why}")


def cargo(folder: Path, *arguments: str) -> str:
    """Runs cargo without the flags of this shell, and returns what it prints."""
    unwanted = ("RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_PROFILE_", "CARGO_RESOLVER_")
    variables = {name: text for name, text in os.environ.items() if not name.startswith(unwanted)}
    variables |= {"CARGO_TARGET_DIR": str(ROOT / "target/outside"), "CARGO_INCREMENTAL": "0"}
    command = [os.environ.get("CARGO", "cargo"), *arguments]
    done = subprocess.run(command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        show_messages(done.stdout)
        fail(f"`{' '.join(command)}` has failed")
    return done.stdout


def show_messages(output: str) -> int:
    """Prints the compiler's warnings and errors in cargo's JSON, and returns their number."""
    count = 0
    for line in output.splitlines():
        message = json.loads(line)
        if message.get("reason") == "compiler-message":
            print(message["message"]["rendered"], file=sys.stderr)
            count += 1
    return count


def compile_without_warnings(folder: Path, command: str) -> None:
    if show_messages(cargo(folder, command, "--message-format=json")):
        fail("the newest dependencies cause warnings")


def check_requirements() -> None:
    """A program has one version of each series, so an upper bound in ours would lock it out."""
    metadata = json.loads(cargo(ROOT, "metadata", "--no-deps", "--format-version=1"))
    for package in metadata["packages"]:
        for dependency in package["dependencies"]:
            if re.search(r"(?<!>)=|~|<", dependency["req"]):
                fail(f"{package['name']} requires {dependency['name']} {dependency['req']}")


def dependency(name: str, folder: str, *features: str) -> str:
    path = json.dumps(str(ROOT / "crates" / folder))
    return f"{name} = {{ path = {path}, features = {json.dumps(features)} }}"


def first_block(language: str, text: str) -> str:
    return text.split(f"```{language}\n")[1].split("```")[0]


def write_programs(folder: Path) -> None:
    dependencies = [
        dependency("knhk-mesh", "mesh", "config-file"),
        dependency("knhk-mesh-telemetry", "telemetry"),
        'tokio = { version = "1", features = ["macros", "rt-multi-thread"] }',
    ]
    manifest = MANIFEST.format(name="programs", dependencies="\n".join(dependencies))
    front_page = re.sub(r"(?m)^//! ?", "", (ROOT / "crates/mesh/src/lib.rs").read_text())

    programs = folder / "src/bin"
    programs.mkdir(parents=True)
    (folder / "Cargo.toml").write_text(f"{manifest}\n{first_block('toml', front_page)}")
    (programs / "readme.rs").write_text(first_block("rust", (ROOT / "README.md").read_text()))
    for example in EXAMPLES:
        shutil.copy(ROOT / example, programs)


def check_parallel_hashes(folder: Path) -> None:
    """That feature uses an unstable call of blake3. The programs run without it."""
    core = dependency("knhk-mesh-core", "core", "parallel-hashes")
    (folder / "src").mkdir(parents=True)
    (folder / "src/lib.rs").touch()
    (folder / "Cargo.toml").write_text(MANIFEST.format(name="hashes", dependencies=core))
    compile_without_warnings(folder, "check")


def run(folder: Path, program: str, expected: str, *arguments: Path) -> None:
    command = [ROOT / "target/outside/debug" / program, *arguments]
    try:
        done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, timeout=TIMEOUT)
    except subprocess.TimeoutExpired:
        fail(f"{program} has not ended within {TIMEOUT} s")

    printed = done.stdout.decode()
    print(printed, end="", flush=True)
    if done.returncode != 0:
        fail(f"{program} has ended with code {done.returncode}")
    if expected not in printed:
        fail(f"{program} has not printed {expected!r}")


def main() -> None:
    check_requirements()
    with tempfile.TemporaryDirectory(prefix="knhk-") as temporary:
        folder = Path(temporary).resolve()
        if folder.is_relative_to(ROOT):
            fail("TMPDIR is inside the checkout, where cargo would read its .cargo folder")

        write_programs(folder / "programs")
        compile_without_warnings(folder / "programs", "build")
        check_parallel_hashes(folder / "hashes")

        run(folder, "readme", 'bob reads "hello from ada"')
        for name in CONFIGURATIONS:
            run(folder, "configurations", "share a value", ROOT / f"deploy/{name}.yaml")
        run(folder, "components", "telemetry:")
    print("outside: all passed")


if __name__ == "__main__":
    main()
