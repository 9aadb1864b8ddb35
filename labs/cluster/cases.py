"""What an operator does with the chart, what happens to the pods, and what has to hold."""

from __future__ import annotations

import json
import shlex
import threading

from .cluster import CHART, Namespace, Object

SMALL = {"resources": {"requests": {"cpu": "10m"}}}
PERMANENT = SMALL | {"storage": {"size": "10Gi"}}
JOB = 'sleep 1 && knhk-mesh set "did/$KNHK_TASK" yes && echo "$HOSTNAME $KNHK_FENCE"'
PUBLISH = (
    'wget -qO /dev/null --header "Authorization: Bearer $(cat $MESH_TOKEN_FILE)" '
    "--post-data hi $MESH_URL/v1/topics/lint"
)


def found(space: Namespace, releases: list[str], version: str = "new") -> None:
    """Founds a mesh with three permanent nodes in each release, and makes the Secrets."""
    program = space.cluster.top / version / "knhk-mesh"
    names = " ".join(f"{release}-{i}" for release in releases for i in range(3))
    space.shell(f"{program} fleet found fleet {names}")
    space.shell(f"{program} fleet invite fleet >invitation")
    for release in releases:
        space.shell(f"kubectl create secret generic {release}-nodes --from-file=fleet/nodes")
        space.shell(f"kubectl create secret generic {release}-invitation --from-file=invitation")


def has_groups(space: Namespace, voters: list[int]) -> bool:
    """Whether each permanent node knows groups with these numbers of voters, which all answer."""
    known = [space.ask(pod, "leaders") or [] for pod in space.names("lasting")]
    wanted: list[tuple[int, list[str]]] = [(count, []) for count in voters]
    return all([(len(it["voters"]), it["silent"]) for it in groups] == wanted for groups in known)


def restart_node(space: Namespace, kind: str, signal: str) -> None:
    """Ends the node's container in the first pod, and waits until the kubelet has restarted it."""

    def node() -> Object:
        status = space.pods(kind)[0]["status"]
        both: list[Object] = status.get("initContainerStatuses", []) + status["containerStatuses"]
        return next(it for it in both if it["name"] == "node")

    before = node()
    space.shell(f"ctr -n k8s.io tasks kill -s {signal} {before['containerID'].split('//')[1]}")
    space.await_that(
        f"the container of a node of the kind {kind} is back after SIG{signal}",
        lambda: (now := node())["restartCount"] > before["restartCount"] and now["ready"],
    )


class Producer:
    """Adds tasks all the time, and notes each result that a permanent node shows as accepted."""

    def __init__(self, space: Namespace) -> None:
        self._space = space
        self.added = 0
        self.accepted: dict[str, object] = {}
        self.changed: set[str] = set()
        self._stops = threading.Event()
        self._thread = threading.Thread(target=self._produce, daemon=True)
        self._thread.start()

    def _produce(self) -> None:
        is_sure, pod = True, 0
        while not (self._stops.wait(2) and is_sure):
            # After a failure, the same ids are added again.
            add = f"knhk-mesh task add jobs --lines --attempts 100 --id t{self.added}"
            line = f"seq 4 | kubectl exec -i mesh-{pod} -- {add}"
            is_sure = self._space.attempt(line).returncode == 0
            self.added += 4 * is_sure
            self.look(f"mesh-{pod}")
            pod = (pod + 1) % 3

    def look(self, pod: str) -> set[str]:
        tasks: list[Object] | None = self._space.ask(pod, "task list jobs --state done")
        done = {task["id"]: task["result"] for task in tasks or []}
        if tasks is not None:
            self.changed |= {it for it, result in self.accepted.items() if done.get(it) != result}
            self.accepted = done | self.accepted
        return set(done)

    def await_progress(self, when: str) -> None:
        enough = len(self.accepted) + 8
        self._space.await_that(f"the queue is worked {when}", lambda: len(self.accepted) >= enough)

    def stop_and_check(self) -> None:
        self._stops.set()
        self._thread.join()
        space, count = self._space, self.added
        space.await_that(f"all {count} tasks are done", lambda: len(self.look("mesh-0")) == count)
        space.check("no accepted result was lost or changed", not self.changed, self.changed)
        keys = {f"did/{task}" for task in self.accepted}
        space.await_that(
            "each permanent node has all that the ephemeral ones wrote",
            lambda: all(
                {it["key"] for it in space.ask(pod, "list did/") or []} == keys
                for pod in space.names("lasting")
            ),
        )


def with_agents(version: str) -> Object:
    work = ["knhk-mesh", "work", "jobs", "--", "sh", "-c", JOB]
    agents: list[Object] = [
        {"name": "worker", "command": work},
        {"name": "linter", "command": ["watch", "true"], "token": {"allow": ["pub:lint"]}},
    ]
    agents = [agent | {"image": f"lab/agent:{version}"} for agent in agents]
    return {
        "lasting": PERMANENT,
        "ephemeral": SMALL | {"replicas": 2, "agents": agents},
        "agentCpuRequest": "10m",
        "terminationGracePeriodSeconds": 20,
    }


def restore_after_loss(space: Namespace, producer: Producer) -> None:
    space.follow("backup /dev/stdout")
    space.shell(
        "kubectl delete pvc data-mesh-1 data-mesh-2 --wait=false\n"
        "kubectl delete pod mesh-1 mesh-2 --grace-period=1"
    )
    space.follow("maintenance=true")
    space.await_that("two lost volumes are restored", lambda: has_groups(space, [3]))
    producer.stop_and_check()
    space.ask("mesh-1", "task add jobs later --id later")
    space.await_that("the workers go on", lambda: "later" in producer.look("mesh-2"))


def upgrade(space: Namespace) -> None:
    """The last release is upgraded during a job; restarts; the commands of FLEETS.md."""
    found(space, ["mesh"], "old")
    space.helm("mesh", with_agents("old"), "--wait", version="old")
    space.await_that("the last release has three voters", lambda: has_groups(space, [3]))
    producer = Producer(space)
    producer.await_progress("by the last release")
    space.helm("mesh", with_agents("new"), "--reuse-values")
    space.shell("kubectl rollout status statefulset/mesh deployment/mesh-ephemeral")
    space.await_that("every pod is upgraded", lambda: space.are_ready("ephemeral", 2))
    producer.await_progress("after the upgrade")
    restart_node(space, "ephemeral", "TERM")
    pod = space.names("ephemeral")[0]
    publish = f"kubectl exec {pod} -c linter -- sh -c {shlex.quote(PUBLISH)}"
    space.await_that("its agent's token works", lambda: space.attempt(publish).returncode == 0)
    restart_node(space, "lasting", "KILL")
    producer.await_progress("after the restarts")
    space.follow("fleet add")
    space.check("a fourth permanent node has joined", space.ask("mesh-3", "list did/"))
    space.follow("retire mesh-3")
    space.await_that("it is removed again", lambda: has_groups(space, [3]))
    producer.stop_and_check()
    restore_after_loss(space, producer)


def values(space: Namespace) -> None:
    """Each documented value; the image on a volume with fsGroup."""
    found(space, ["mesh"])
    level = [{"name": "RUST_LOG", "value": "warn"}, {"name": "KNHK_MESH_ZONE", "value": "rack-1"}]
    source = [{"secretRef": {"name": "none", "optional": True}}]
    agent = {"name": "a", "image": "lab/agent:new", "command": ["watch", "true"], "token": {}}
    both: Object = SMALL | {
        "config": {"gossip": {"fanout": 8}},
        "extraEnv": level,
        "envFrom": source,
        "agents": [agent | {"env": [{"name": "MESH_URL", "value": "http://localhost:7701"}]}],
        "nodeSelector": {"kubernetes.io/hostname": "lab"},
        "tolerations": [{"key": "spot", "operator": "Exists"}],
        "podAnnotations": {"prometheus.io/scrape": "false"},
    }
    account = {"serviceAccount": {"annotations": {"role": "backups"}}}
    scaled = {"replicas": None, "secret": "mesh-invitation", "autoscaling": {"enabled": True}}
    chosen: Object = account | {
        "imagePullSecrets": [{"name": "registry"}],
        "seeds": ["later.example.org:9000"],
        "extraEnv": level,
        "envFrom": source,
        "extraVolumes": [{"name": "more", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
        "agentPort": 7701,
        "lasting": both | PERMANENT | {"whenZonesAreUneven": "DoNotSchedule"},
        "ephemeral": both | account | scaled,
    }
    space.helm("mesh", chosen, "--wait")
    space.await_that("nodes start with all values set", lambda: has_groups(space, [3]))
    container = {
        "name": "node",
        "image": "lab/knhk-mesh:new",
        "args": ["up"],
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/knhk-mesh"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    context = {"fsGroup": 65532, "runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "alone"}}
    pod = {"containers": [container], "securityContext": context, "volumes": [volume]}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}

    def create(kind: str, spec: object) -> None:
        whole = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "alone"}, "spec": spec}
        space.shell(f"kubectl create -f - <<<{shlex.quote(json.dumps(whole))}")

    create("PersistentVolumeClaim", claim)
    create("Pod", pod)
    space.await_that("the image founds a mesh", lambda: space.ask("alone", "set k v"))
    space.shell("kubectl delete pod alone")
    create("Pod", pod)
    space.await_that("it starts again under fsGroup", lambda: space.ask("alone", "get k"))


def replacement(space: Namespace) -> None:
    """All volumes are replaced as FLEETS.md says, which waits only for readiness."""
    found(space, ["mesh"])
    space.helm("mesh", {"lasting": PERMANENT}, "--wait")
    space.await_that("the mesh has three voters", lambda: has_groups(space, [3]))
    node = "kubectl exec -i mesh-0 -- knhk-mesh"
    space.shell(f"seq 500 | {node} task add jobs --lines\nhead -c 2000000 /dev/urandom >file")
    space.shell(f"for i in $(seq 10); do (echo $i; cat file) | {node} file put f$i -; done")

    def volumes() -> set[str]:
        return set(space.shell("kubectl get pvc -o jsonpath={..volumeName}").split())

    before = volumes()
    space.follow("all_ready")
    space.check("each node has a new volume", len(volumes() - before) == 3, volumes())
    tasks = space.ask("mesh-0", "task list jobs") or []
    space.check("all tasks are left", len(tasks) == 500, len(tasks))
    read = f"for i in $(seq 10); do {node} file get f$i - | cmp - <(echo $i; cat file); done"
    ended = space.attempt(read)
    space.check("all files are left", ended.returncode == 0, ended.stderr)


def _regions(space: Namespace, file: str, releases: dict[str, Object]) -> None:
    found(space, list(releases))
    # Nobody ever answers at the last seed.
    seeds = [f"{name}.{space.name}.svc.cluster.local:9000" for name in [*releases, "later"]]
    for release, own in releases.items():
        chosen = own | {
            "seeds": [seed for seed in seeds if not seed.startswith(f"{release}.")],
            "lasting": PERMANENT | {"replicas": 3} | own.get("lasting", {}),
            "ephemeral": SMALL | {"replicas": 1},
        }
        space.helm(release, chosen, f"--values={CHART}/{file}")
    space.await_that("six permanent nodes are ready", lambda: space.are_ready("lasting", 6))
    space.await_that("two ephemeral nodes are ready", lambda: space.are_ready("ephemeral", 2))
    space.await_that("the mesh and each region have voters", lambda: has_groups(space, [3, 3, 3]))
    here, there = space.names("ephemeral")
    space.await_that("a write", lambda: space.ask(here, "set greeting hello"))
    space.await_that("it reaches the other region", lambda: space.ask(there, "get greeting"))


def multi_region(space: Namespace) -> None:
    """Two releases of multi-region.yaml."""
    _regions(
        space, "multi-region.yaml", {"us": {"region": "us-east-1"}, "eu": {"region": "eu-west-1"}}
    )


def hierarchical(space: Namespace) -> None:
    """Two releases of hierarchical.yaml: coordinators and aggregators."""
    releases: dict[str, Object] = {
        "top": {"lasting": {"level": "coordinator"}},
        "r2": {"region": "region-2"},
    }
    _regions(space, "hierarchical.yaml", releases)


CASES = {case.__name__: case for case in (upgrade, values, replacement, multi_region, hierarchical)}
