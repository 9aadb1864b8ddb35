"""A real control plane of Kubernetes on loopback, with three machines that are only objects."""

from __future__ import annotations

import json
import os
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from labs.harness.waiting import require
from labs.harness.wiring import run

SERVER = "https://127.0.0.1:6443"
ZONE = "topology.kubernetes.io/zone"
# How many seconds the cluster may take for one step.
TIMEOUT = 240
Object = dict[str, Any]


def spawn(words: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Starts a program, which ends with the namespaces of the lab at the latest."""
    with log.open("ab") as file:
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


class ControlPlane:
    def __init__(self, state: Path, logs: Path) -> None:
        self._token = secrets.token_hex(16)
        key, tokens, config = state / "accounts.key", state / "tokens", state / "kubeconfig"
        os.environ.update(HOME=str(state), KUBECONFIG=str(config))
        run(["openssl", "genrsa", "-out", str(key), "2048"])
        tokens.write_text(f"{self._token},admin,1,system:masters\n")
        spawn(["etcd", f"--data-dir={state}/etcd"], logs / "etcd.log")
        line = (
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir={state}/tls "
            f"--bind-address=127.0.0.1 --advertise-address=192.0.2.1 --token-auth-file={tokens} "
            f"--authorization-mode=RBAC --service-account-key-file={key} "
            f"--service-account-signing-key-file={key} --service-account-issuer=https://localhost "
            "--service-cluster-ip-range=198.51.100.0/24 "
            "--disable-admission-plugins=TaintNodesByCondition"
        )
        spawn(line.split(), logs / "kube-apiserver.log")
        certificate = state / "tls/apiserver.crt"
        require("the certificate of the API server", (state / "tls/apiserver.key").exists, TIMEOUT)
        self._tls = ssl.create_default_context(cafile=certificate)
        for setting in (
            f"set-cluster c --server={SERVER} --certificate-authority={certificate}",
            f"set-credentials u --token={self._token}",
            "set-context c --cluster=c --user=u",
            "use-context c",
        ):
            run(["kubectl", "config", *setting.split()])
        ready = ["kubectl", "get", "--raw", "/readyz"]

        def is_ready() -> bool:
            return subprocess.run(ready, capture_output=True, timeout=TIMEOUT).returncode == 0

        require("the API server", is_ready, TIMEOUT, 0.5)
        common = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
        # The machines send no heartbeats.
        controllers = "--controllers=*,-node-lifecycle-controller"
        spawn(["kube-controller-manager", controllers, *common], logs / "controllers.log")
        spawn(["kube-scheduler", *common], logs / "kube-scheduler.log")
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        for zone in "abc":
            labels = {ZONE: zone, "kubernetes.io/hostname": zone}
            machine = {
                "metadata": {"name": zone, "labels": labels},
                "status": {"allocatable": capacity},
            }
            self.call("POST", "/api/v1/nodes", machine)

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(SERVER + path, data, headers, method=method)
        with urllib.request.urlopen(request, context=self._tls, timeout=60) as answer:
            whole: Object = json.load(answer)
        return whole

    def status_of(self, method: str, path: str, body: Object | None = None) -> int:
        try:
            self.call(method, path, body)
        except urllib.error.HTTPError as error:
            return error.code
        return 200

    def all(self, path: str) -> list[Object]:
        return list(self.call("GET", path)["items"])
