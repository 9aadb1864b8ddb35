"""Runs the Helm chart on a real control plane, in namespaces that end with the run."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from labs.harness.namespaces import UNSHARE, obstacle
from labs.harness.waiting import Failed
from labs.harness.wiring import prepare, run

from .cases import CASES, Lab
from .control import ControlPlane
from .pods import Kubelet

RUN_TIMEOUT = 7200
PROGRAMS = "etcd kube-apiserver kube-controller-manager kube-scheduler kubectl helm prometheus"
PACKAGES = "etcd kubernetes-server kubernetes-client kubernetes-helm prometheus"


def parse() -> argparse.Namespace:
    listed = "\n".join(f"  {name:15}{case.__doc__}" for name, case in CASES.items())
    parser = argparse.ArgumentParser(
        prog="python3 -m labs.cluster",
        description=__doc__,
        epilog=f"cases:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("cases", nargs="*", help="without any, all")
    parser.add_argument("--out", type=Path, default="target/cluster", help="for the logs")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}, only: {' '.join(CASES)}")
    return options


def run_inside(binary: Path, names: list[str], logs: Path) -> int:
    if os.getpid() != 1:
        sys.exit("cluster: --inside is only for the namespaces that this program makes")
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    prepare()
    run("mount -t proc proc /proc".split())
    run("ip link set lo up".split())
    run("ip address add 192.0.2.1/32 dev lo".split())
    os.umask(0o022)
    state = Path("/run/cluster")
    state.mkdir()
    # A build may replace the binary meanwhile.
    binary = Path(shutil.copy(binary, state / "knhk-mesh"))
    logs.mkdir(parents=True, exist_ok=True)
    for log in logs.glob("*.log"):
        log.unlink()
    kubelet = Kubelet(ControlPlane(state, logs), binary, state, logs)
    for name in names:
        print(f"{name}:", flush=True)
        lab = Lab(kubelet, name.replace("_", "-"))
        try:
            CASES[name](lab)
            lab.end()
        except Failed as why:
            print(f"cluster: FAILED: {why}; the logs are in {logs}")
            return 1
    print(f"cluster: all {len(names)} passed")
    return 0


def main() -> int:
    options = parse()
    if options.inside:
        return run_inside(options.binary, options.cases or list(CASES), options.out.resolve())
    why = "it needs root, to run pods as their user" if os.geteuid() else obstacle(options.binary)
    if missing := [name for name in [*PROGRAMS.split(), "openssl"] if not shutil.which(name)]:
        why = f"it needs `{missing[0]}`; conda-forge has the packages {PACKAGES} openssl"
    if why:
        print(f"cluster: the test cannot run here: {why}", file=sys.stderr)
        return 2
    line = [*UNSHARE, sys.executable, "-B", "-m", "labs.cluster", *sys.argv[1:], "--inside"]
    try:
        return subprocess.run(line, timeout=RUN_TIMEOUT).returncode
    except subprocess.TimeoutExpired:
        sys.exit(f"cluster: FAILED: no end within {RUN_TIMEOUT} s; the logs are in {options.out}")


if __name__ == "__main__":
    sys.exit(main())
