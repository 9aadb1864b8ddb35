"""The cluster of the script `k8s`, and an operator's shell in one of its namespaces."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from labs.harness.waiting import Failed, require

ROOT = Path(__file__).resolve().parents[2]
CHART = "deploy/helm/knhk-mesh"
# How many seconds the cluster may take for one step.
TIMEOUT = 300
Object = dict[str, Any]


class Cluster:
    """Its user is unprivileged outside, so it gets copies of all that it reads."""

    def __init__(self, binary: Path, released: Path, source: Path) -> None:
        self.top = Path(tempfile.mkdtemp(prefix="knhk-cluster-", dir="/var/tmp"))
        self.top.chmod(0o755)
        shutil.copy(Path(__file__).with_name("k8s"), self.top)
        for name, program, tree in (("new", binary, ROOT), ("old", released, source)):
            shutil.copytree(tree / CHART, self.top / name / CHART)
            shutil.copy(program, self.top / name / "knhk-mesh")

    def script(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.top / "k8s", *words],
            env={**os.environ, "LAB": str(self.top / "lab")},
            cwd=self.top,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * TIMEOUT,
        )

    def __enter__(self) -> Cluster:
        images = [f"image {name}/knhk-mesh {name}" for name in ("old", "new")]
        for step in ("install", "up", *images):
            if (ended := self.script(*step.split())).returncode:
                self.__exit__()
                raise SystemExit(f"cluster: `k8s {step}` has failed: {ended.stderr.strip()}")
        return self

    def __exit__(self, *_: object) -> None:
        self.script("down")
        shutil.rmtree(self.top)


class Namespace:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name, self._began = cluster, name, time.monotonic()
        self.folder = cluster.top / "lab" / name
        level = "pod-security.kubernetes.io/enforce=restricted"
        start = (
            f"mkdir {self.folder} && ln -s {cluster.top}/new/deploy {self.folder} && "
            f"kubectl create namespace {name} && kubectl label namespace {name} {level} && "
            f"kubectl config set-context c --namespace={name}"
        )
        cluster.script("in", "sh", "-c", start).check_returncode()

    def attempt(self, lines: str) -> subprocess.CompletedProcess[str]:
        start = f"cd {self.folder}; PATH={self.cluster.top}/new:$PATH"
        limit = ["timeout", str(TIMEOUT)]
        return self.cluster.script("in", *limit, "bash", "-euc", f"{start}\n{lines}")

    def shell(self, lines: str) -> str:
        """The output of commands that have to succeed."""
        if (ended := self.attempt(lines)).returncode:
            raise Failed(f"{lines}: {ended.stderr.strip()[-2000:]}")
        return ended.stdout

    def ask(self, pod: str, line: str) -> Any:  # noqa: ANN401 (it is any JSON)
        """What a command prints in the container of a node; `None` if it fails."""
        ended = self.attempt(f"kubectl exec {pod} -c node -- knhk-mesh {line} -o json")
        return json.loads(ended.stdout) if ended.returncode == 0 else None

    def follow(self, words: str) -> None:
        """Runs the commands of the block of FLEETS.md that has `words`."""
        blocks = (ROOT / "docs/FLEETS.md").read_text().split("```")[1::2]
        self.shell(next(block for block in blocks if words in block).removeprefix("sh"))

    def helm(self, release: str, values: Object, *options: str, version: str = "new") -> None:
        """Installs or upgrades a release, with the chart and the image of `version`."""
        image = {"image": {"repository": "lab/knhk-mesh", "tag": version}}
        line = ["helm", "upgrade", "--install", release, f"{self.cluster.top}/{version}/{CHART}"]
        text = shlex.quote(json.dumps(image | values))
        self.shell(f"{shlex.join([*line, *options])} -f - <<<{text}")

    def pods(self, kind: str) -> list[Object]:
        listed = self.shell(f"kubectl get pods -o json -l app.kubernetes.io/component={kind}")
        return list(json.loads(listed)["items"])

    def names(self, kind: str) -> list[str]:
        return [pod["metadata"]["name"] for pod in self.pods(kind)]

    def are_ready(self, kind: str, count: int) -> bool:
        def is_ready(pod: Object) -> bool:
            states = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
            return states.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

        return [is_ready(pod) for pod in self.pods(kind)] == [True] * count

    def check(self, what: str, holds: object, otherwise: object = "") -> None:
        if not holds:
            raise Failed(f"{what}: {otherwise}")
        print(f"ok {time.monotonic() - self._began:4.0f} s  {what}", flush=True)

    def await_that(self, what: str, holds: Callable[[], object]) -> None:
        require(what, holds, seconds=TIMEOUT, interval=1)
        self.check(what, True)

    def save_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "pods.log").write_text(self.attempt("kubectl describe pods").stdout)
        for pod in self.attempt("kubectl get pods -o name").stdout.split():
            logs = self.attempt(f"kubectl logs --all-containers --ignore-errors {pod}")
            (folder / f"{Path(pod).name}.log").write_text(logs.stdout)

    def end(self) -> None:
        self.shell(
            "kubectl delete statefulsets,deployments --all --wait=false\n"
            "kubectl delete pods --all --grace-period=1"
        )
