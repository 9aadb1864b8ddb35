"""Puts the command into the wheel: the file that KNHK_MESH_BIN names, or else a release build."""

import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).resolve().parents[2]


def build():
    if not shutil.which("cargo"):
        sys.exit("cargo is missing: install Rust, or set KNHK_MESH_BIN to a built knhk-mesh")
    command = (
        "cargo rustc --locked --release --package knhk-mesh-cli --bin knhk-mesh "
        "--message-format json-render-diagnostics -- -C strip=symbols"
    )
    lines = subprocess.check_output(command.split(), cwd=ROOT).splitlines()
    return next(filter(None, (json.loads(line).get("executable") for line in reversed(lines))))


def platform_tag():
    # Python may be built for both processors of macOS, but the command is built for one.
    if sys.platform == "darwin":
        return f"macosx_11_0_{platform.machine()}"
    return sysconfig.get_platform().replace("-", "_").replace(".", "_")


class Command(BuildHookInterface):
    def initialize(self, version, build_data):
        binary = ROOT / (os.environ.get("KNHK_MESH_BIN") or build())
        if not binary.is_file():
            sys.exit(f"{binary} is not a file: set KNHK_MESH_BIN to a built knhk-mesh, or unset it")
        build_data["shared_scripts"] = {str(binary): "knhk-mesh"}
        build_data["extra_metadata"] = {str(file): file.name for file in ROOT.glob("LICENSE-*")}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{platform_tag()}"
