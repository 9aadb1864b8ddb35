"""Namespaces that keep a run away from the network and the mounts of its machine."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGES = {"unshare": "util-linux", "nsenter": "util-linux", "ip": "iproute2", "nft": "nftables"}
# The end of the first process ends all nodes, and with them the mounts and the network.
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child"]
UNSHARE += ["--user", "--map-root-user"] if os.geteuid() else []


def obstacle(binary: Path, *, shaped: bool = False) -> str | None:
    """Why the test cannot run on this machine. A `shaped` one has a `Line` or a `Disk`."""
    if sys.platform != "linux":
        return "it needs the namespaces of Linux"
    if not (binary.is_file() and os.access(binary, os.X_OK)):
        return f"{binary} is not a program"
    # The PATH of a user often lacks the folders of `ip` and `nft`.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for program, package in (PACKAGES | ({"cc": "gcc"} if shaped else {})).items():
        if not shutil.which(program):
            return f"it needs `{program}`, which is in the package {package}"
    if shaped and not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return "it needs to read and write /dev/net/tun"
    trial = "mount -t tmpfs run /run && ip netns add trial && nft add table ip trial"
    line = [*UNSHARE, "sh", "-c", trial]
    tried = subprocess.run(line, capture_output=True, text=True, timeout=60)
    if tried.returncode:
        return f"it needs root or user namespaces, with mounts and nftables: {tried.stderr.strip()}"
    return None
