"""Nodes behind a real nginx or Traefik, which is configured with the recipe in deploy/."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from labs.harness.wiring import hide_behind, run

from .checks import sharing, shows_path
from .lab import VM, Lab, case

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
FOLDER = Path("/run/front")
# The address behind each name. The last site lacks a setting that a node needs.
SITES = {"vm": "10.0.0.2", "office": "10.0.1.2", "broken": "10.0.0.2"}
NGINX = """
daemon off; master_process off; user root; pid {folder}/pid; error_log stderr;
events {{}}
http {{
    access_log off;
    {temporary}
    server {{
        listen 443 ssl default_server; ssl_protocols TLSv1.2 TLSv1.3; return 404;
        ssl_certificate {folder}/mesh.crt; ssl_certificate_key {folder}/mesh.key;
    }}
    include {folder}/*.site;
}}
"""


def recipe(file: str, site: str) -> str:
    text = (DEPLOY / file).read_text().replace("mesh.example.org", f"{site}.example.org")
    return text.replace("127.0.0.1", SITES[site]).replace("/etc/nginx", str(FOLDER))


def configure_nginx() -> list[str]:
    line = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=front "
    run(f"{line} -keyout {FOLDER}/mesh.key -out {FOLDER}/mesh.crt".split())
    for site in SITES:
        text = recipe("nginx.conf", site)
        if site == "broken":
            text = text.replace("proxy_ssl_protocols TLSv1.3", "proxy_ssl_protocols TLSv1.2")
        (FOLDER / f"{site}.site").write_text(text)
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    temporary = " ".join(f"{kind}_temp_path {FOLDER}/{kind};" for kind in kinds)
    (FOLDER / "nginx.conf").write_text(NGINX.format(folder=FOLDER, temporary=temporary))
    return ["-e", "stderr", "-c", f"{FOLDER}/nginx.conf"]


def configure_traefik() -> list[str]:
    for site in SITES:
        text = recipe("traefik.yaml", site).replace(" knhk-mesh", f" {site}")
        if site == "broken":
            text = text.replace("insecureSkipVerify: true", "serverName: node")
        (FOLDER / f"{site}.yaml").write_text(text)
    return [
        "--entrypoints.websecure.address=:443",
        f"--providers.file.directory={FOLDER}",
        "--global.checknewversion=false",
    ]


def start_front(lab: Lab, program: str, configure: Callable[[], list[str]]) -> None:
    """Starts the reverse proxy on the router of `vm` and `office`, which forwards nothing else."""
    file = shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin")
    lab.need("server", program, None if file else f"install {program}")
    front = lab.router(lab.vm, "10.0.0.")
    lab.office.uplink(front, "10.0.1.")
    front.filter("forward", "iifname eth0 drop", "oifname eth0 drop")
    FOLDER.mkdir()
    with open(lab.logs / f"{program}.log", "w") as log:
        subprocess.Popen([*front.enter, str(file), *configure()], stdout=log, stderr=log)
    lab.expect("server", program, lambda: ":443" in run([*front.enter, "ss", "-Hltn"]), 60)


def behind(lab: Lab, program: str, configure: Callable[[], list[str]]) -> None:
    vm, home, office = lab.machines
    start_front(lab, program, configure)
    hide_behind(lab.router(home, "192.168.1."))
    for machine in lab.machines:
        machine.know({f"{site}.example.org": VM for site in [*SITES, "unknown"]})
    vm.options = ["--advertise", "vm.example.org:443"]
    lab.need("join", "vm", vm.found())
    for site, cause in [("unknown", "does not route"), ("broken", "does not reach the node")]:
        home.options = ["--via", f"{site}.example.org:443"]
        said = home.join(vm.invite().split("@")[0]) or "it has joined"
        lab.note("advice", site, None if cause in said else said)
    office.options = ["--advertise", "office.example.org:443"]
    lab.need("join", "office", office.join(vm.invite()))
    home.options = ["--via", "office.example.org:443"]
    lab.need("join", "home", home.join(vm.invite()))
    for other in (vm, office):
        lab.note("shown", f"home to {other.name}", shows_path(home, other, "over TCP"))
    sharing(lab)
    home.stop()
    lab.need("restart", "home", home.start("up"))
    lab.note("restart", "home to vm", shows_path(home, vm, "over TCP"))


@case
def nginx(lab: Lab) -> None:
    """vm and office are two names at port 443 of one nginx."""
    behind(lab, "nginx", configure_nginx)


@case
def traefik(lab: Lab) -> None:
    """vm and office are two names at port 443 of one Traefik."""
    behind(lab, "traefik", configure_traefik)
