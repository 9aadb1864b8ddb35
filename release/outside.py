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

from labs.harness.node import environment_in
from labs.harness.waiting import until

ROOT = Path(__file__).resolve().parents[1]
CONFIGURATIONS = ["flat_mesh", "single_region_mesh", "multi_region_leaders", "hierarchical"]
EXAMPLES = ["crates/mesh/examples/configurations.rs", "crates/telemetry/examples/components.rs"]
# How many seconds a program may run.
TIMEOUT = 300
# The crates that only the feature `queues` may bring.
OF_QUEUES = {"openraft", "knhk-mesh-leaders", "knhk-mesh-table"}
TOKIO = 'tokio = { version = "1", features = ["macros", "rt-multi-thread"] }'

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


def dependency(name: str, folder: str, *features: str, has_defaults: bool = True) -> str:
    path = json.dumps(str(ROOT / "crates" / folder))
    defaults = f"default-features = {json.dumps(has_defaults)}"
    return f"{name} = {{ path = {path}, {defaults}, features = {json.dumps(features)} }}"


def first_block(language: str, text: str) -> str:
    return text.split(f"```{language}\n")[1].split("```")[0]


def write_crate(folder: Path, dependencies: list[str], readme: str, sources: list[str]) -> None:
    """Writes a crate with the README's program under the name `readme`, and with `sources`."""
    manifest = MANIFEST.format(name=folder.name, dependencies="\n".join([*dependencies, TOKIO]))
    front_page = re.sub(r"(?m)^//! ?", "", (ROOT / "crates/mesh/src/lib.rs").read_text())

    programs = folder / "src/bin"
    programs.mkdir(parents=True)
    (folder / "Cargo.toml").write_text(f"{manifest}\n{first_block('toml', front_page)}")
    (programs / f"{readme}.rs").write_text(first_block("rust", (ROOT / "README.md").read_text()))
    for source in sources:
        shutil.copy(ROOT / source, programs)


def build_with_queues(folder: Path) -> None:
    dependencies = [
        dependency("knhk-mesh", "mesh", "config-file"),
        dependency("knhk-mesh-telemetry", "telemetry"),
    ]
    write_crate(folder, dependencies, "readme", EXAMPLES)
    compile_without_warnings(folder, "build")


def build_without_queues(folder: Path) -> None:
    """Telemetry is there so that it cannot bring the queues back."""
    dependencies = [
        dependency("knhk-mesh", "mesh", has_defaults=False),
        dependency("knhk-mesh-telemetry", "telemetry", has_defaults=False),
    ]
    write_crate(folder, dependencies, "readme_without_queues", ["release/without_queues.rs"])
    tree = cargo(folder, "tree", "--prefix=none")
    if found := OF_QUEUES & {line.split()[0] for line in tree.splitlines()}:
        fail(f"a crate without default features builds {', '.join(sorted(found))}")
    compile_without_warnings(folder, "build")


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


def command_line(home: Path, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Runs the command as a new user, whose node listens on loopback."""
    return subprocess.run(
        [os.environ["KNHK_MESH_BIN"], *arguments],
        env=environment_in(home) | {"KNHK_MESH_BIND": "127.0.0.1:0"},
        input=text,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )


def output_of(home: Path, *arguments: str, text: str = "") -> str:
    done = command_line(home, *arguments, text=text)
    if done.returncode != 0:
        fail(f"`knhk-mesh {arguments[0]}` has ended with code {done.returncode}: {done.stderr}")
    return done.stdout


def check_job(home: Path) -> None:
    """The body and the result are so long that they are files, which want a second copy."""
    line = "a" * 50_000 + "\n"
    work = [os.environ["KNHK_MESH_BIN"], "work", "shout", "--", "tr", "a-z", "A-Z"]
    with subprocess.Popen(work, env=environment_in(home), stdout=subprocess.DEVNULL) as worker:
        try:
            if output_of(home, "task", "run", "shout", text=line) != line.upper():
                fail("a job beside members without queues has a wrong result")
        finally:
            worker.terminate()


def check_members_without_queues(home: Path) -> None:
    """They share values and files with the node of `home`, get no seat, and hold up no job."""
    members = home / "members"
    invitation = output_of(home, "invite", "--admin", "--uses", "2").split()[0]
    program = [str(ROOT / "target/outside/debug/without_queues"), invitation, str(members)]
    output_of(home, "set", "from-command", "hello from cloud")

    with subprocess.Popen(program, env=environment_in(home), stdin=subprocess.PIPE) as running:
        try:
            if not until(lambda: command_line(home, "get", "from-library").returncode == 0, 60):
                fail("the value of a member without queues has not arrived")
            if output_of(home, "file", "get", "notes", "-") != "a file of ada":
                fail("the file of a member without queues has other bytes")
            check_job(home)

            groups = json.loads(output_of(home, "leaders", "-o", "json"))
            logs = [*members.glob("*/leaders*"), *members.glob("*/files/*-tasks/*")]
            if [group["voters"] for group in groups] != [["cloud"]] or logs:
                fail(f"a member without queues has a seat or tasks: {groups}, {logs}")

            running.communicate(timeout=TIMEOUT)
        finally:
            running.kill()
    if running.returncode != 0:
        fail(f"the members without queues have ended with code {running.returncode}")


def check_mesh_of_up(home: Path) -> None:
    home.mkdir(mode=0o700)
    try:
        output_of(home, "up", "--detach", "--name", "cloud", "--always-on")
        check_members_without_queues(home)
    finally:
        command_line(home, "down")


def main() -> None:
    if "KNHK_MESH_BIN" not in os.environ:
        fail("KNHK_MESH_BIN has to name the command; `make outside` sets it")
    check_requirements()
    with tempfile.TemporaryDirectory(prefix="knhk-") as temporary:
        folder = Path(temporary).resolve()
        if folder.is_relative_to(ROOT):
            fail("TMPDIR is inside the checkout, where cargo would read its .cargo folder")

        build_with_queues(folder / "programs")
        build_without_queues(folder / "gossip")
        check_parallel_hashes(folder / "hashes")

        run(folder, "readme", 'bob reads "hello from ada"')
        for name in CONFIGURATIONS:
            run(folder, "configurations", "share a value", ROOT / f"deploy/{name}.yaml")
        run(folder, "components", "telemetry:")
        run(folder, "readme_without_queues", 'bob reads "hello from ada"')
        check_mesh_of_up(folder / "home")
    print("outside: all passed")


if __name__ == "__main__":
    main()
