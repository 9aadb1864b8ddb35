"""Runs cases side by side, each in namespaces that end with it."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from labs.harness.namespaces import UNSHARE, obstacle

# These add their cases.
from . import (  # noqa: F401
    a2a,
    addresses,
    agents,
    ordinary,
    pools,
    relays,
    reverse_proxies,
    s3,
    unit,
    without_udp,
)
from .lab import CASES, Finding, Lab, Stop

CASE_TIMEOUT = 600
FINDINGS = "findings.json"
# The cases that need further programs, and run only if they are named.
ON_REQUEST = ["a2a", "a2a_relayed", "a2a_round_trips", "a2a_time"]
ON_REQUEST += ["agents", "nginx", "pool", "pool_llama", "s3", "traefik", "unit"]


def parse() -> argparse.Namespace:
    listed = "\n".join(f"  {name:18}{case.__doc__}" for name, case in CASES.items())
    parser = argparse.ArgumentParser(
        prog="python3 -m labs.networks",
        description=__doc__,
        epilog=f"cases:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("cases", nargs="*", help=f"without any, all except {ON_REQUEST}")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="cases that run at a time")
    parser.add_argument("--out", type=Path, default="target/networks", help="for the logs")
    parser.add_argument("-o", choices=["text", "json"], default="text", dest="form")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}, only: {' '.join(CASES)}")
    return options


def run_inside(binary: Path, name: str, folder: Path) -> None:
    if os.getpid() != 1:
        sys.exit("networks: --inside is only for the namespaces that this program makes")
    lab = Lab(binary, folder)
    try:
        CASES[name](lab)
    except Stop:
        pass
    (folder / FINDINGS).write_text(json.dumps([asdict(finding) for finding in lab.findings]))


def run_in_namespaces(options: argparse.Namespace, name: str) -> list[Finding]:
    folder = options.out / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    line = [*UNSHARE, sys.executable, "-B", "-m", "labs.networks", str(options.binary), name]
    line += ["--out", str(options.out), "--inside"]
    began = time.monotonic()
    try:
        said = subprocess.run(line, capture_output=True, text=True, timeout=CASE_TIMEOUT).stderr
    except subprocess.TimeoutExpired:
        said = f"no end within {CASE_TIMEOUT} s"
    findings = [Finding("lab", name, said or "nothing was checked")]
    if (folder / FINDINGS).exists():
        findings = [
            Finding(**one) for one in json.loads((folder / FINDINGS).read_text())
        ] or findings
    progress = sys.stderr if options.form == "json" else sys.stdout
    print(report(name, findings, time.monotonic() - began), file=progress, flush=True)
    return findings


def report(name: str, findings: list[Finding], seconds: float) -> str:
    faults = [f"    {one.check}, {one.who}: {one.fault}" for one in findings if one.fault]
    cells = []
    for check in dict.fromkeys(finding.check for finding in findings):
        results = [finding.fault for finding in findings if finding.check == check]
        cells.append(f"{check} {results.count(None)}/{len(results)}")
    head = f"{'FAILED' if faults else 'ok':7}{name:18}{seconds:4.0f} s  {'  '.join(cells)}"
    return "\n".join([head, *faults])


def main() -> int:
    options = parse()
    names = list(dict.fromkeys(options.cases or [name for name in CASES if name not in ON_REQUEST]))
    if options.inside:
        run_inside(options.binary.resolve(), names[0], options.out.resolve() / names[0])
        return 0
    if why := obstacle(options.binary):
        print(f"networks: the test cannot run here: {why}", file=sys.stderr)
        return 2
    with ThreadPoolExecutor(max(1, options.jobs or 1)) as pool:
        try:
            found = list(pool.map(lambda name: run_in_namespaces(options, name), names))
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=True)
            return 130
    results = dict(zip(names, found, strict=True))
    failed = [name for name in names if any(finding.fault for finding in results[name])]
    if options.form == "json":
        print(json.dumps(results, default=asdict))
    elif failed:
        print(f"networks: FAILED: {' '.join(failed)}; the logs are in {options.out}")
    else:
        print(f"networks: all {len(names)} passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
