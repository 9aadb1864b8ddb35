"""Stands in for a kubelet. It runs each pod as the API server has it: its commands, variables,
mounts, user and probes. All images are the programs of this machine and the binary under test."""

from __future__ import annotations

import base64
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path

from labs.harness.wiring import Box, Switch, run

from .control import TIMEOUT, ControlPlane, Object, spawn
from .names import NameServer

OWN_ADDRESS = "10.0.0.254"


def get(url: str, seconds: float = 5) -> tuple[int, str]:
    """The status and the body of an answer; 0 if there is none."""
    try:
        with urllib.request.urlopen(url, timeout=seconds) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


class Container:
    def __init__(self, pod: Pod, spec: Object) -> None:
        self.pod, self.spec = pod, spec
        self.log = pod.kubelet.logs / f"{pod.name}.{pod.box.name}.{spec['name']}.log"
        self.variables = {"PATH": "/image:/usr/bin", "HOME": "/home/nonroot", "HOSTNAME": pod.name}
        for one in spec.get("env", []):
            field = one.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            self.variables[one["name"]] = pod.field(field) if field else self._expand(one["value"])
        self._enter = self._prepare(pod.folder / f"root-{spec['name']}")
        self.process: subprocess.Popen[bytes] | None = None
        self.has_started = self.is_ready = False
        self._next_start = 0.0
        self._due: dict[str, float] = {}
        self._failures: dict[str, int] = {}

    def _expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda it: self.variables.get(it[1], it[0]), text)

    def _prepare(self, root: Path) -> list[str]:
        """Makes a root folder, in which the user of the pod can write only to volumes."""
        mounts = [("/usr", "/usr", True), ("/dev", "/dev", False), ("/proc", "/proc", False)]
        mounts += [("/etc/resolv.conf", "/etc/resolv.conf", True)]
        mounts += [(str(self.pod.kubelet.binary), "/image/knhk-mesh", True)]
        for mount in self.spec["volumeMounts"]:
            source = self.pod.volumes[mount["name"]] / self._expand(mount.get("subPathExpr", ""))
            mounts.append((str(source), mount["mountPath"], mount.get("readOnly", False)))
        lines = []
        for origin, path, is_read_only in mounts:
            target = root / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir() if Path(origin).is_dir() else target.touch()
            mode = "ro" if is_read_only else "rw"
            lines.append(shlex.join(["mount", "--rbind", "-o", mode, origin, str(target)]))
        for link in ("bin", "lib", "lib64"):
            (root / link).symlink_to(f"usr/{link}")
        security = self.pod.spec["securityContext"]
        user = f"--userspec={security['runAsUser']}:{security['runAsGroup']}"
        script = " && ".join([*lines, 'exec "$@"'])
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        inside = ["chroot", user, str(root), "/usr/bin/env", "-i", *variables]
        return [*self.pod.box.enter, "unshare", "--mount", "sh", "-c", script, "sh", *inside]

    def exec(self, line: str, text: str = "") -> subprocess.CompletedProcess[str]:
        words = [*self._enter, *line.split()]
        return subprocess.run(words, input=text, capture_output=True, text=True, timeout=TIMEOUT)

    def probe(self, kind: str) -> int:
        probe = self.spec[kind]
        ports = {port["name"]: port["containerPort"] for port in self.spec["ports"]}
        url = f"http://{self.pod.address}:{ports[probe['httpGet']['port']]}"
        return get(url + probe["httpGet"]["path"], probe["timeoutSeconds"])[0]

    def _passes(self, kind: str) -> bool | None:
        """The verdict of a probe, if it is due and has one."""
        if kind not in self.spec:
            return True
        if time.monotonic() < self._due.get(kind, 0):
            return None
        self._due[kind] = time.monotonic() + self.spec[kind]["periodSeconds"]
        if self.probe(kind) == 200:
            self._failures[kind] = 0
            return True
        self._failures[kind] = self._failures.get(kind, 0) + 1
        return False if self._failures[kind] >= self.spec[kind]["failureThreshold"] else None

    def tend(self) -> None:
        """Starts the container, probes it, and starts it again when it has ended."""
        if self.process is None:
            if time.monotonic() >= self._next_start:
                words = map(self._expand, self.spec["command"] + self.spec.get("args", []))
                self.process = spawn([*self._enter, *words], self.log)
                self._due, self._failures = {}, {}
        elif (code := self.process.poll()) is not None:
            self.pod.kubelet.restarts.append((self.pod.name, self.spec["name"], code))
            self.process, self.has_started, self.is_ready = None, False, False
            self._next_start = time.monotonic() + 10
        else:
            lives = self._passes("livenessProbe" if self.has_started else "startupProbe")
            self.has_started |= lives is True
            if lives is False:
                self.process.kill()
            elif self.has_started and (is_ready := self._passes("readinessProbe")) is not None:
                self.is_ready = is_ready

    def signal(self, number: int) -> None:
        if self.process:
            self.process.send_signal(number)

    def stop(self, end: float) -> None:
        self.signal(signal.SIGTERM)
        while self.process and self.process.poll() is None:
            if time.monotonic() > end:
                self.pod.kubelet.restarts.append((self.pod.name, self.spec["name"], -9))
                self.process.kill()
                self.process.wait()
            time.sleep(0.1)


class Pod:
    def __init__(self, kubelet: Kubelet, pod: Object, box: Box) -> None:
        self.kubelet, self.box, self.address = kubelet, box, box.addresses[-1]
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name: str = self.metadata["name"]
        self._space = f"/api/v1/namespaces/{self.metadata['namespace']}"
        self.path = f"{self._space}/pods/{self.name}"
        self.folder = kubelet.state / self.metadata["uid"]
        self.volumes = {one["name"]: self._volume(one) for one in self.spec["volumes"]}
        self.sidecars = [Container(self, one) for one in self.spec.get("initContainers", [])]
        self.others = [Container(self, one) for one in self.spec["containers"]]
        self.node = (self.sidecars + self.others)[0]
        self.is_ready = self.has_ended = self.is_deleted = self._is_lost = False
        self._thread = threading.Thread(target=self._live, daemon=True)
        self._thread.start()

    def field(self, path: str) -> str:
        label = re.fullmatch(r"metadata\.labels\['(.*)'\]", path)
        labels = self.metadata["labels"]
        return str(labels.get(label[1], "") if label else self.metadata[path.split(".")[1]])

    def _volume(self, volume: Object) -> Path:
        folder: Path = self.folder / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            folder = self.kubelet.state / f"{self.metadata['namespace']}-{claim['claimName']}"
        folder.mkdir(parents=True, exist_ok=True)
        files: dict[str, bytes] = {}
        if source := volume.get("configMap"):
            data = self.kubelet.api.call("GET", f"{self._space}/configmaps/{source['name']}")
            files = {name: text.encode() for name, text in data["data"].items()}
        elif source := volume.get("secret"):
            data = self.kubelet.api.call("GET", f"{self._space}/secrets/{source['secretName']}")
            files = {name: base64.b64decode(text) for name, text in data["data"].items()}
        for name, content in files.items():
            (folder / name).write_bytes(content)
            (folder / name).chmod(source["defaultMode"] if source else 0)
        for path in [folder, *(folder / name for name in files)]:
            os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        folder.chmod(0o2777 if "emptyDir" in volume else 0o2775)
        return folder

    def _report(self) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": self.address, "conditions": [ready]}
        self.kubelet.api.status_of("PATCH", f"{self.path}/status", {"status": status})

    def _live(self) -> None:
        self._report()
        while not self.is_deleted:
            may_begin = all(one.has_started for one in self.sidecars)
            for one in self.sidecars + [it for it in self.others if may_begin or it.process]:
                one.tend()
            is_ready = all(one.is_ready for one in self.sidecars + self.others)
            if is_ready != self.is_ready:
                self.is_ready = is_ready
                self._report()
            time.sleep(0.25)
        self.is_ready = False
        end = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        for one in self.others + self.sidecars:
            one.stop(end)
        self.box.unplug()
        shutil.rmtree(self.folder, ignore_errors=True)
        if self._is_lost:
            shutil.rmtree(self.volumes["data"])
        self.kubelet.api.status_of("DELETE", self.path, {"gracePeriodSeconds": 0})
        self.has_ended = True

    def lose_machine_and_disk(self) -> None:
        self._is_lost = self.is_deleted = True
        self.node.signal(signal.SIGKILL)
        self._thread.join()


class Kubelet:
    """Also provisions volumes, and feeds the name server."""

    def __init__(self, api: ControlPlane, binary: Path, state: Path, logs: Path) -> None:
        self.api, self.binary, self.state, self.logs = api, binary, state, logs
        # Each container that has ended unasked or had to be killed, with its exit code.
        self.restarts: list[tuple[str, str, int]] = []
        self._pods: dict[str, Pod] = {}
        self.switch = Switch("switch", "10.0.0.")
        run("ip link add name eth0 up type veth peer name lab netns switch".split())
        run(f"ip address add {OWN_ADDRESS}/24 dev eth0".split())
        self.switch.ip("link set dev lab up master ports")
        (state / "resolv.conf").write_text(f"nameserver {OWN_ADDRESS}\n")
        run(["mount", "--bind", str(state / "resolv.conf"), "/etc/resolv.conf"])
        self._names = NameServer(OWN_ADDRESS)
        threading.Thread(target=self._follow, daemon=True).start()

    def pods(self, kind: str) -> list[Pod]:
        """The pods that have not ended: `lasting` or `ephemeral` ones."""
        alive = (pod for pod in list(self._pods.values()) if not pod.has_ended)
        label = "app.kubernetes.io/component"
        wanted = (pod for pod in alive if pod.metadata["labels"][label] == kind)
        return sorted(wanted, key=lambda pod: pod.name)

    def _follow(self) -> None:
        while True:
            try:
                self._provision()
                self._update()
                self._names.learn(self.api.all("/apis/discovery.k8s.io/v1/endpointslices"))
            except OSError:
                traceback.print_exc()
            time.sleep(1)

    def _provision(self) -> None:
        for claim in self.api.all("/api/v1/persistentvolumeclaims"):
            if claim["status"]["phase"] == "Pending":
                names = {key: claim["metadata"][key] for key in ("name", "namespace", "uid")}
                spec = {
                    "capacity": claim["spec"]["resources"]["requests"],
                    "accessModes": claim["spec"]["accessModes"],
                    "hostPath": {"path": str(self.state)},
                    "claimRef": names,
                }
                volume = {"metadata": {"name": names["uid"]}, "spec": spec}
                self.api.status_of("POST", "/api/v1/persistentvolumes", volume)

    def _update(self) -> None:
        for pod in self.api.all("/api/v1/pods"):
            uid = pod["metadata"]["uid"]
            if uid not in self._pods and pod["spec"].get("nodeName"):
                box = Box(f"p{len(self._pods)}")
                self.switch.plug(box)
                self._pods[uid] = Pod(self, pod, box)
            if uid in self._pods and "deletionTimestamp" in pod["metadata"]:
                self._pods[uid].is_deleted = True
