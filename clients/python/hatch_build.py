"""Puts the command into the wheel, and its source into the sdist.

The command is the file that KNHK_MESH_BIN names, or else a build with the profile
KNHK_MESH_PROFILE, which is `release` by default.
"""

import json
import os
import re
import shutil
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HERE = Path(__file__).resolve().parent
# The Rust workspace, in an sdist or in a checkout.
ROOT = HERE / "rust" if (HERE / "rust").is_dir() else HERE.parents[1]
# The libraries that every manylinux system has, as far as the command may need them.
EVERYWHERE = re.compile(r"lib(c|m|dl|rt|pthread|util|gcc_s)\.so\.\d|ld-linux-[\w-]+\.so\.\d")
MACHINES = {"EM_X86_64": "x86_64", "EM_AARCH64": "aarch64"}
# The oldest glibc that Rust supports, and the libgcc of manylinux with that glibc.
OLDEST_GLIBC, ITS_GCC = (2, 17), (4, 8)
# From <mach-o/loader.h>: the magic number, the processors, and the two load commands that have the
# oldest version of macOS, each with the offset of that field.
MACH_O = b"\xcf\xfa\xed\xfe"
MAC_MACHINES = {0x01000007: "x86_64", 0x0100000C: "arm64"}
MAC_VERSION_AT = {0x24: 8, 0x32: 12}


def build() -> str:
    if not shutil.which("cargo"):
        sys.exit("cargo is missing: install Rust, or set KNHK_MESH_BIN to a built knhk-mesh")
    profile = os.environ.get("KNHK_MESH_PROFILE") or "release"
    command = (
        f"cargo rustc --locked --profile {profile} --package knhk-mesh-cli --bin knhk-mesh "
        "--message-format json-render-diagnostics"
    )
    # The release profile strips already. With a further flag, cargo would not reuse the build of
    # `cargo install`.
    if profile != "release":
        command += " -- -C strip=symbols"
    lines = subprocess.check_output(command.split(), cwd=ROOT).splitlines()
    return next(filter(None, (json.loads(line).get("executable") for line in reversed(lines))))


def glibc_of(libraries: list[str], versions: list[str]) -> tuple[int, int] | None:
    """The oldest glibc that runs such a program; `None` if manylinux does not promise its needs."""
    if "libc.so.6" not in libraries or not all(map(EVERYWHERE.fullmatch, libraries)):
        return None
    needed = OLDEST_GLIBC
    for name in versions:
        found = re.match(r"(GLIBC|GCC)_(\d+)\.(\d+)", name.replace("ABI_DT_RELR", "2.36"))
        if not found:
            return None
        version = (int(found[2]), int(found[3]))
        if found[1] == "GLIBC":
            needed = max(needed, version)
        elif version > ITS_GCC:
            return None
    return needed


def linux_tag(binary: Path) -> str | None:
    """The tag that follows from the machine, the libraries and the symbols of `binary`."""
    from elftools.common.exceptions import ELFError
    from elftools.elf.elffile import ELFFile

    with open(binary, "rb") as file:
        try:
            elf = ELFFile(file)
        except ELFError:
            return None
        libraries = [
            tag.needed
            for section in elf.iter_sections("SHT_DYNAMIC")
            for tag in section.iter_tags("DT_NEEDED")
        ]
        versions = [
            version.name
            for section in elf.iter_sections("SHT_GNU_verneed")
            for _, of_library in section.iter_versions()
            for version in of_library
        ]
        machine, glibc = MACHINES.get(elf["e_machine"]), glibc_of(libraries, versions)
    if machine and glibc:
        return f"manylinux_{glibc[0]}_{glibc[1]}_{machine}"
    return machine and f"linux_{machine}"


def mac_tag(binary: Path) -> str | None:
    """The tag that follows from the processor and the oldest macOS that `binary` names."""
    with open(binary, "rb") as file:
        if file.read(4) != MACH_O:
            return None
        machine, _, _, _, size, _, _ = struct.unpack("<7I", file.read(28))
        commands = file.read(size)
    while len(commands) >= 8:
        kind, length = struct.unpack_from("<2I", commands)
        if kind in MAC_VERSION_AT:
            _, minor, major = struct.unpack_from("<BBH", commands, MAC_VERSION_AT[kind])
            # From macOS 11 on, pip knows only major versions.
            version = f"10_{minor}" if major == 10 else f"{major + bool(minor)}_0"
            return f"macosx_{version}_{MAC_MACHINES[machine]}"
        commands = commands[max(length, 8) :]
    return None


def platform_tag(binary: Path) -> str:
    """The command decides, because it may be built for another machine than this one."""
    own = sysconfig.get_platform().replace("-", "_").replace(".", "_")
    return mac_tag(binary) or linux_tag(binary) or own


def workspace() -> Iterator[Path]:
    """The files that `cargo build --locked` needs. Its lock file also covers the fuzz targets."""
    yield from (ROOT / name for name in ["Cargo.toml", "Cargo.lock"])
    yield from (ROOT / ".cargo" / name for name in ["config.toml", "rustc-wrapper"])
    yield ROOT / "fuzz/Cargo.toml"
    yield from (file for file in ROOT.glob("fuzz/*/*.rs"))
    for folder, inner, names in os.walk(ROOT / "crates", followlinks=True):
        inner[:] = [name for name in inner if name != "target"]
        yield from (Path(folder, name) for name in names)


class Command(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if self.target_name == "sdist":
            # The library names each file by its resolved path, so links need copies.
            self.copies = Path(self.directory, f".rust-{os.getpid()}")
            for file in workspace():
                copy = self.copies / file.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, copy)
            build_data["force_include"][str(self.copies)] = "rust"
            return
        binary = ROOT / (os.environ.get("KNHK_MESH_BIN") or build())
        if not binary.is_file():
            sys.exit(f"{binary} is not a file: set KNHK_MESH_BIN to a built knhk-mesh, or unset it")
        build_data["shared_scripts"] = {str(binary): "knhk-mesh"}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{platform_tag(binary)}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self.target_name == "sdist":
            shutil.rmtree(self.copies)
