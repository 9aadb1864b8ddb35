"""Cross-compiles the command. zig is the C compiler and the linker (docs/adr/0082)."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TOOLS = ROOT / "target/tools"
GLIBC = "2.17"
TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu", "aarch64-apple-darwin"]
# Apple's frameworks that the command uses, and the crates that declare their symbols.
FRAMEWORKS = {"CoreFoundation": "core-foundation-sys", "Security": "security-framework-sys"}
# With these settings, the profile `dev` optimises only the cryptography.
UNOPTIMISED = [
    'package."*".opt-level=0',
    "package.knhk-mesh-core.opt-level=0",
    "package.knhk-mesh-sim.opt-level=0",
]


def environment(target: str) -> dict[str, str]:
    """Installs the tools for `target`, and returns the variables that select them."""
    if subprocess.run([ROOT / ".ci/install", f"std-{target}", "zig"]).returncode:
        sys.exit("dist: choose other targets with TARGETS, or pack a built program with BINARY")
    # cargo-zigbuild would silently use such a linker, which links to this machine's glibc.
    linker = re.compile(r"CARGO_TARGET_\w+_LINKER")
    kept = {name: text for name, text in os.environ.items() if not linker.fullmatch(name)}
    path = [TOOLS / "zig/bin", os.environ["PATH"]]
    return kept | {"PATH": ":".join(map(str, path)), "CARGO": "cargo", "CARGO_INCREMENTAL": "0"}


def framework_stubs(variables: dict[str, str]) -> Path:
    """Writes what the linker needs in place of Apple's SDK: the symbols of each framework."""
    metadata = ["cargo", "metadata", "--locked", "--format-version", "1"]
    packages = json.loads(subprocess.check_output(metadata, cwd=ROOT, env=variables))["packages"]
    folder = TOOLS / "frameworks"
    for name, crate in FRAMEWORKS.items():
        roots = [Path(it["manifest_path"]).parent for it in packages if it["name"] == crate]
        source = "".join(file.read_text() for root in roots for file in root.glob("src/**/*.rs"))
        # A declaration ends in a semicolon, where a definition has a body or a value.
        declared = re.findall(r"pub (?:fn|static(?: mut)?) (\w+)[^;{=]*;", source)
        stub = folder / f"{name}.framework/{name}.tbd"
        stub.parent.mkdir(parents=True, exist_ok=True)
        stub.write_text(
            "--- !tapi-tbd\ntbd-version: 4\ntargets: [ arm64-macos ]\n"
            f"install-name: /System/Library/Frameworks/{name}.framework/Versions/A/{name}\n"
            "exports:\n  - targets: [ arm64-macos ]\n"
            f"    symbols: [ {', '.join(sorted({f'_{it}' for it in declared}))} ]\n...\n"
        )
    return folder


def build(target: str, profile: str) -> Path:
    """Builds the command, with cargo's progress on standard error, and returns its path."""
    print(f"dist: the command for {target}", flush=True)
    variables = environment(target)
    is_mac = target.endswith("darwin")
    command = ["cargo-zigbuild", "rustc", "--locked", "--profile", profile]
    command += ["--target", target if is_mac else f"{target}.{GLIBC}"]
    command += ["--package", "knhk-mesh-cli", "--bin", "knhk-mesh"]
    if profile == "dev":
        command += [f"--config=profile.dev.{setting}" for setting in UNOPTIMISED]
    if is_mac:
        command += ["--", "-L", f"framework={framework_stubs(variables)}"]
    if subprocess.run(command, cwd=ROOT, env=variables).returncode:
        sys.exit(f"dist: the build for {target} failed")
    folder = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / target
    return folder / ("debug" if profile == "dev" else profile) / "knhk-mesh"
