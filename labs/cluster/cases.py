"""What an operator does with the chart, what happens to the pods, and what has to hold."""

from __future__ import annotations

import json
import signal
import threading
import time
import urllib.parse
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from labs.harness.waiting import Failed, require
from labs.harness.wiring import Box, run

from .control import TIMEOUT, Object, spawn
from .pods import Kubelet, Pod, get

CHART = Path(__file__).resolve().parents[2] / "deploy/helm/knhk-mesh"
JOB = 'sleep 1 && knhk-mesh set "did/$KNHK_TASK" yes && echo "$HOSTNAME $KNHK_FENCE"'
WORKER = {
    "name": "worker",
    "image": "localhost/worker",
    "command": ["knhk-mesh", "work", "jobs", "--", "sh", "-c", JOB],
}


# Each poll runs commands in pods, so it is less frequent than usual.
wait_for = partial(require, seconds=TIMEOUT, interval=0.5)


def ask(pod: Pod, line: str, text: str = "") -> Any:  # noqa: ANN401 (it is any JSON)
    """What a command prints in the container of a node; `None` if it fails."""
    ended = pod.node.exec(f"knhk-mesh {line} -o json", text)
    return json.loads(ended.stdout) if ended.returncode == 0 else None


class Lab:
    def __init__(self, kubelet: Kubelet, name: str) -> None:
        self.kubelet, self.api, self.namespace = kubelet, kubelet.api, name
        self._began = time.monotonic()
        self._values: dict[str, list[str]] = {}
        self.mesh = ""
        labels = {f"pod-security.kubernetes.io/{it}": "restricted" for it in ("enforce", "warn")}
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})

    def check(self, what: str, holds: object, otherwise: object = "") -> None:
        if not holds:
            raise Failed(f"{what}: {otherwise}")
        print(f"ok {time.monotonic() - self._began:4.0f} s  {what}", flush=True)

    def await_that(self, what: str, holds: Callable[[], object]) -> None:
        wait_for(what, holds)
        self.check(what, True)

    def found(self, releases: dict[str, int]) -> None:
        """Founds a mesh with these numbers of lasting nodes, and makes the Secrets."""
        folder, binary = self.kubelet.state / self.namespace, str(self.kubelet.binary)
        names = [f"{release}-{i}" for release, count in releases.items() for i in range(count)]
        founded = run([binary, "fleet", "found", str(folder), *names, "-o", "json"])
        self.mesh = json.loads(founded)["mesh"]
        invitation = folder / "invitation"
        invitation.write_text(run([binary, "fleet", "invite", str(folder), "--ephemeral"]))
        for release in releases:
            for kind in ("nodes", "invitation"):
                line = f"create secret generic {release}-{kind} --from-file={folder / kind}"
                run(["kubectl", "-n", self.namespace, *line.split()])

    def helm(self, release: str, *options: str) -> None:
        """Installs or upgrades a release. The options of earlier calls stay."""
        values = self._values.setdefault(release, ["--set=image.repository=localhost/knhk-mesh"])
        values += options
        run(["helm", "upgrade", "--install", "-n", self.namespace, release, str(CHART), *values])

    def are_ready(self, kind: str, count: int) -> bool:
        pods = self.kubelet.pods(kind)
        return len(pods) == count and all(pod.is_ready for pod in pods)

    def has_groups(self, voters: list[int]) -> bool:
        """Whether each lasting node knows groups of epoch 0 with these numbers of voters."""
        known = [ask(pod, "leaders") or [] for pod in self.kubelet.pods("lasting")]
        return all(
            [(it["epoch"], len(it["voters"]), it["silent"]) for it in groups]
            == [(0, count, []) for count in voters]
            for groups in known
        )

    def check_one_mesh(self) -> None:
        pods = self.kubelet.pods("lasting") + self.kubelet.pods("ephemeral")
        seen = [ask(pod, "status") for pod in pods]
        meshes = {status["mesh"] for status in seen}
        self.check(f"all {len(pods)} nodes are in the founded mesh", meshes == {self.mesh}, meshes)
        names = [status["name"] for status in seen]
        self.check("each has the name of its pod", names == [pod.name for pod in pods], names)

    def end(self) -> None:
        run(["helm", "uninstall", "-n", self.namespace, *self._values])
        wait_for("the end", lambda: self.are_ready("lasting", 0) and self.are_ready("ephemeral", 0))
        self.kubelet.restarts.clear()


class Producer:
    """Adds tasks all the time, and notes each result that a lasting node shows as accepted."""

    def __init__(self, kubelet: Kubelet) -> None:
        self._kubelet = kubelet
        self.added = 0
        self.accepted: dict[str, object] = {}
        self.changed: set[str] = set()
        self._stops = threading.Event()
        self._thread = threading.Thread(target=self._produce, daemon=True)
        self._thread.start()

    def _produce(self) -> None:
        is_sure = True
        while not (self._stops.is_set() and is_sure):
            for pod in [pod for pod in self._kubelet.pods("lasting") if pod.is_ready][-1:]:
                # After a failure, the same ids are added again.
                line = f"knhk-mesh task add jobs --lines --attempts 100 --id t{self.added}"
                is_sure = pod.node.exec(line, "job\n" * 4).returncode == 0
                self.added += 4 * is_sure
                self.look(pod)
            time.sleep(1.5)

    def look(self, pod: Pod) -> set[str]:
        tasks: list[Object] | None = ask(pod, "task list jobs --state done")
        done = {task["id"]: task["result"] for task in tasks or []}
        if tasks is not None:
            self.changed |= {it for it, result in self.accepted.items() if done.get(it) != result}
            self.accepted = done | self.accepted
        return set(done)

    def await_progress(self, lab: Lab, when: str) -> None:
        before = len(self.accepted)
        lab.await_that(f"the queue is worked {when}", lambda: len(self.accepted) >= before + 8)

    def stop(self) -> None:
        self._stops.set()
        self._thread.join()


def scrape(lab: Lab) -> None:
    kubelet, box = lab.kubelet, Box("prometheus")
    kubelet.switch.plug(box)
    ephemeral = [f"{pod.address}:9464" for pod in kubelet.pods("ephemeral")]
    name = f"mesh.{lab.namespace}.svc.cluster.local"
    job = {
        "job_name": "knhk-mesh",
        "scrape_interval": "5s",
        "dns_sd_configs": [{"names": [name], "type": "A", "port": 9464}],
        "static_configs": [{"targets": ephemeral}],
    }
    config = kubelet.state / "prometheus.json"
    config.write_text(json.dumps({"scrape_configs": [job]}))
    line = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={kubelet.state}/tsdb"]
    server = spawn([*box.enter, *line], kubelet.logs / "prometheus.log")

    def has_all(query: str) -> bool:
        url = f"http://{box.addresses[-1]}:9090/api/v1/query?query={urllib.parse.quote(query)}"
        status, body = get(url)
        return status == 200 and len(json.loads(body)["data"]["result"]) == 3 + len(ephemeral)

    what = f"Prometheus scrapes {3 + len(ephemeral)} nodes from another network namespace"
    series = 'count by (instance) ({__name__=~"mesh_.+"}) > 10'
    lab.await_that(what, lambda: has_all("up == 1") and has_all(series))
    server.kill()


def lose_first_disk(lab: Lab) -> None:
    first, _, last = lab.kubelet.pods("lasting")
    node = ask(first, "status")["node"]
    lab.check("mesh-0 writes a value", ask(first, "set of-the-first kept"))
    wait_for("the value spreads", lambda: ask(last, "get of-the-first"))
    first.lose_machine_and_disk()
    lab.await_that("mesh-0 is ready with an empty disk", lambda: lab.are_ready("lasting", 3))
    again = lab.kubelet.pods("lasting")[0]
    is_same = again.address != first.address and ask(again, "status")["node"] == node
    lab.check("it is the same member at another address", is_same)
    lab.check("it has its value", ask(again, "get of-the-first")["value"] == "kept")
    lab.await_that("it votes in the first group again", lambda: lab.has_groups([3]))


def lose_quorum(lab: Lab) -> None:
    first, *others = lab.kubelet.pods("lasting")
    for pod in others:
        pod.node.signal(signal.SIGSTOP)
    wait_for("mesh-0 is not ready", lambda: first.node.probe("readinessProbe") == 503, seconds=40)
    is_alive = first.node.probe("livenessProbe") == 200
    for pod in others:
        pod.node.signal(signal.SIGCONT)
    lab.check("without a quorum a node is alive and not ready", is_alive)
    wait_for("mesh-0 is ready", lambda: first.node.probe("readinessProbe") == 200)


def check_results(lab: Lab, producer: Producer) -> None:
    producer.stop()
    pods = lab.kubelet.pods("lasting")
    count = producer.added
    lab.await_that(f"all {count} tasks are done", lambda: len(producer.look(pods[0])) == count)
    lab.check("no accepted result was lost or changed", not producer.changed, producer.changed)
    keys = {f"did/{task}" for task in producer.accepted}
    lab.await_that(
        "each lasting node has all that the ephemeral ones wrote",
        lambda: all({it["key"] for it in ask(pod, "list did/") or []} == keys for pod in pods),
    )


def single_region(lab: Lab) -> None:
    """Three lasting nodes; 0, 30 and 5 ephemeral ones; a lost disk; an upgrade; a revocation."""
    kubelet, space = lab.kubelet, f"namespaces/{lab.namespace}"
    lab.found({"mesh": 3})
    lab.helm("mesh", f"--set-json=ephemeral.agents={json.dumps([WORKER])}")
    lab.await_that("three lasting nodes start at once", lambda: lab.are_ready("lasting", 3))
    plain = {"metadata": {"name": "plain"}, "spec": {"containers": [{"name": "c", "image": "c"}]}}
    refusal = lab.api.status_of("POST", f"/api/v1/{space}/pods", plain)
    lab.check("the restricted level is enforced", refusal == 403, refusal)
    zones = {pod.spec["nodeName"] for pod in kubelet.pods("lasting")}
    lab.check("the scheduler has put them into three zones", len(zones) == 3, zones)
    lab.await_that("they have one group of three voters", lambda: lab.has_groups([3]))
    budget = f"/apis/policy/v1/{space}/poddisruptionbudgets/mesh"
    lab.await_that(
        "the budget allows one disruption",
        lambda: lab.api.call("GET", budget)["status"]["disruptionsAllowed"] == 1,
    )
    producer = Producer(kubelet)
    lab.helm("mesh", "--set=ephemeral.replicas=30")
    lab.await_that("30 ephemeral nodes are ready", lambda: lab.are_ready("ephemeral", 30))
    producer.await_progress(lab, "by 30")
    lab.check_one_mesh()
    scrape(lab)
    lose_first_disk(lab)
    producer.await_progress(lab, "after the loss")
    lab.helm("mesh", "--set=ephemeral.replicas=5")
    lab.await_that("5 ephemeral nodes are left", lambda: lab.are_ready("ephemeral", 5))
    producer.await_progress(lab, "by 5")
    old = kubelet.pods("lasting") + kubelet.pods("ephemeral")
    lab.helm("mesh", "--set=config.gossip.fanout=8")
    wait_for("the old pods end", lambda: all(pod.has_ended for pod in old))
    lab.await_that(
        "an upgrade has replaced every pod",
        lambda: lab.are_ready("lasting", 3) and lab.are_ready("ephemeral", 5),
    )
    lose_quorum(lab)
    check_results(lab, producer)
    lab.await_that("they still have the first group", lambda: lab.has_groups([3]))
    lab.check_one_mesh()
    lab.check("no container has failed or was killed", not kubelet.restarts, kubelet.restarts)
    revoked = ask(kubelet.pods("ephemeral")[0], "fleet revoke /etc/knhk-mesh/secret/invitation")
    lab.check("a pod revokes the invitation", revoked)
    wait_for("it spreads", lambda: all(ask(pod, "denied") for pod in kubelet.pods("lasting")))
    lab.helm("mesh", "--set=ephemeral.replicas=6")
    lab.await_that("a sixth node is refused", lambda: [it[2] for it in kubelet.restarts] == [8])


def _regions(lab: Lab, file: str, releases: dict[str, list[str]], voters: list[int]) -> None:
    lab.found(dict.fromkeys(releases, 3))
    # Nobody ever answers at the last seed.
    seeds = [f"{name}.{lab.namespace}.svc.cluster.local:9000" for name in [*releases, "later"]]
    for release, options in releases.items():
        others = json.dumps([seed for seed in seeds if not seed.startswith(f"{release}.")])
        counts = "--set=lasting.replicas=3,ephemeral.replicas=1"
        lab.helm(
            release, f"--values={CHART / file}", f"--set-json=seeds={others}", counts, *options
        )
    lab.await_that("six lasting nodes are ready", lambda: lab.are_ready("lasting", 6))
    lab.await_that("two ephemeral nodes are ready", lambda: lab.are_ready("ephemeral", 2))
    lab.await_that("the mesh and each region have leaders", lambda: lab.has_groups(voters))
    lab.check_one_mesh()
    here, there = lab.kubelet.pods("ephemeral")
    wait_for("a write", lambda: ask(here, "set greeting hello"))
    lab.await_that("a value reaches the other region", lambda: ask(there, "get greeting"))
    lab.check("no container has failed", not lab.kubelet.restarts, lab.kubelet.restarts)


def multi_region(lab: Lab) -> None:
    """Two releases of multi-region.yaml."""
    releases = {"us": ["--set=region=us-east-1"], "eu": ["--set=region=eu-west-1"]}
    _regions(lab, "multi-region.yaml", releases, [3, 3, 3])


def hierarchical(lab: Lab) -> None:
    """Two releases of hierarchical.yaml: coordinators, and aggregators with an autoscaler."""
    scaling = "--set=ephemeral.autoscaling.enabled=true"
    releases = {
        "top": ["--set=lasting.level=coordinator"],
        "r2": ["--set=region=region-2", scaling],
    }
    _regions(lab, "hierarchical.yaml", releases, [3, 3, 3])


CASES = {case.__name__: case for case in (single_region, multi_region, hierarchical)}
