"""A mesh that loses all its machines, and returns from SeaweedFS over TLS."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from labs.harness.waiting import until
from labs.harness.wiring import Box, run

from .lab import Lab, case
from .machine import Machine

HOST = "198.18.0.2"
PLACE = "s3://safe/mesh"
KEYS = {"AWS_ACCESS_KEY_ID": "lab", "AWS_SECRET_ACCESS_KEY": "fixed-for-the-lab"}
# Three parts of an upload.
LARGE = random.Random(1).randbytes(20 << 20)


class Storage(Box):
    """A server with the bucket `safe`. It reports to nobody, and no packet can leave the lab."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        super().__init__("storage")
        weed = shutil.which(os.environ.get("WEED", "weed"))
        lab.need("server", "weed", None if weed else "install seaweedfs, or give WEED=FILE")
        self.uplink(lab.internet, HOST.removesuffix("2"))
        self.certificate, key = folder / "tls.crt", folder / "tls.key"
        line = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=storage -keyout {key} -out "
        line += f"{self.certificate} -addext subjectAltName=IP:{HOST} "
        run((line + "-addext basicConstraints=critical,CA:FALSE").split())
        access = dict(zip(["accessKey", "secretKey"], KEYS.values(), strict=True))
        user = {"name": "lab", "credentials": [access], "actions": ["Admin", "Read", "Write"]}
        (folder / "users.json").write_text(json.dumps({"identities": [user]}))
        line = f"server -dir={folder} -ip={HOST} -master.telemetry=false -volume.max=50 -s3 "
        line += f"-master.volumeSizeLimitMB=256 -s3.config={folder}/users.json -s3.port.https=8443 "
        line += f"-s3.cert.file={self.certificate} -s3.key.file={key} -s3.localSocket={folder}/s"
        self.weed = [*self.enter, str(weed)]
        # Its sockets in /tmp stay apart from those of other runs.
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(folder), "TMPDIR": str(folder)}
        with open(lab.logs / "weed.log", "w") as log:
            words = [*self.weed, *line.split()]
            subprocess.Popen(words, cwd=folder, env=self.variables, stdout=log, stderr=log)
        listens = until(lambda: ":8443" in run([*self.enter, "ss", "-Hltn"]), 120)
        lab.need("server", "weed", None if listens else "it does not start")
        self.shell("s3.bucket.create -name safe")

    def shell(self, command: str) -> str:
        line = [*self.weed, "shell", f"-master={HOST}:9333"]
        return subprocess.run(
            line, input=command, env=self.variables, capture_output=True, text=True, timeout=60
        ).stdout

    def backups(self, machine: Machine) -> list[str]:
        listed = self.shell(f"fs.ls /buckets/safe/mesh/{machine.name}")
        return sorted(re.findall(r"\S+\.backup", listed))

    def uploads(self) -> list[str]:
        """The uploads that have begun and not ended."""
        return re.findall(r"[0-9a-f]{20,}", self.shell("fs.ls /buckets/safe/.uploads"))


def do(lab: Lab, check: str, machine: Machine, line: str, expected: str = "") -> str:
    """Runs a command that has to succeed, and whose output has to contain `expected`."""
    ended = machine.run(*line.split())
    is_right = ended.returncode == 0 and expected in ended.stdout
    lab.need(check, f"{machine.name}: {line}", None if is_right else repr(ended))
    return ended.stdout.strip()


def refused(lab: Lab, machine: Machine, line: str, words: str) -> None:
    ended = machine.run(*line.split(), "--data-dir", str(machine.home / "new"))
    is_right = ended.returncode and words in ended.stderr and not (machine.home / "new").exists()
    lab.note("errors", words, None if is_right else repr(ended))


def fill(lab: Lab, folder: Path) -> None:
    vm, home, office = lab.machines
    do(lab, "fill", home, "set plan of-home")
    do(lab, "fill", office, "incr visits 5")
    do(lab, "fill", home, "claim setup --wait -- true")
    do(lab, "fill", vm, "task add review first --id first")
    do(lab, "fill", office, "work review --until-empty -- echo reviewed")
    do(lab, "fill", vm, "task add review second --id second")
    do(lab, "fill", vm, "send office unread-mail")
    (folder / "large").write_bytes(LARGE)
    do(lab, "fill", home, f"file put large {folder}/large")


def interrupt(lab: Lab, storage: Storage, line: list[str], how: signal.Signals) -> None:
    """Ends an upload of `vm` after its first part, on a link that then carries no more data."""
    vm, before = lab.vm, storage.uploads()
    storage.filter("input", "tcp dport 8443 meta length gt 1200 quota over 10 mbytes drop")
    upload = subprocess.Popen([*vm.enter, str(vm.binary), *line], env=vm.variables)
    quota = [*storage.enter, "nft", "list", "ruleset"]
    lab.expect("interrupt", "it stalls", lambda: "used 10 mbytes" in run(quota), 60)
    lab.note("interrupt", "it has begun", None if storage.uploads() != before else "no upload")
    upload.send_signal(how)
    upload.wait(30)
    storage.filter("input")
    if how != signal.SIGKILL:
        lab.expect("interrupt", "its parts are freed", lambda: storage.uploads() == before)


def verify(lab: Lab, folder: Path) -> None:
    vm, home, office = lab.machines
    for machine in lab.machines:
        check = machine.run
        lab.expect("healthy", machine.name, lambda: not check("status", "--check").returncode, 90)  # noqa: B023
        do(lab, "values", machine, "get plan", "of-home")
        do(lab, "values", machine, "get visits", "5")
        do(lab, "files", machine, f"file get large {folder}/of-{machine.name}")
        is_same = (folder / f"of-{machine.name}").read_bytes() == LARGE
        lab.note("files", machine.name, None if is_same else "other bytes")
    do(lab, "mail", office, "inbox", "unread-mail")
    again = office.run("claim", "setup", "--", "true")
    lab.note("claims", "a done one stays done", None if again.returncode == 10 else repr(again))
    do(lab, "claims", home, "claim new --wait -- true")
    do(lab, "tasks", vm, "task result review first", "reviewed")
    do(lab, "tasks", home, "work review --until-empty -- cat")
    do(lab, "tasks", vm, "task result review second", "second")
    do(lab, "values", office, "incr visits")
    lab.expect("values", "new writes count", lambda: vm.run("get", "visits").stdout == "6\n")


def back_up(lab: Lab, storage: Storage, folder: Path, flags: str) -> None:
    """Lets each schedule make a backup that has everything, and interrupts two later uploads."""
    vm = lab.vm
    for machine in lab.machines:
        machine.stop()
        machine.variables["KNHK_MESH_BACKUP__TO"] = PLACE
        machine.variables["KNHK_MESH_BACKUP__SECRET_FILE"] = f"{folder}/secret"
        lab.need("schedule", machine.name, machine.start("up"))
        lab.expect("schedule", machine.name, lambda: storage.backups(machine), 120)  # noqa: B023
    whole = storage.backups(vm)
    lab.note("schedule", "complete", "incomplete" if "incomplete" in "".join(whole) else None)
    for how in [signal.SIGINT, signal.SIGKILL]:
        interrupt(lab, storage, f"backup {PLACE} {flags}".split(), how)
    lab.note("interrupt", "no new backup", None if storage.backups(vm) == whole else "one is")
    left = list(vm.home.rglob("backup-*"))
    lab.note("interrupt", "no plain copy", f"{left} is left" if left else None)


def destroy(lab: Lab) -> None:
    for machine in lab.machines:
        machine.stop(signal.SIGKILL)
        shutil.rmtree(machine.home)
        machine.home.mkdir(mode=0o700)


@case
def s3(lab: Lab) -> None:
    """All machines are destroyed, and the mesh returns from S3 and the secret."""
    with tempfile.TemporaryDirectory(prefix="knhk-s3-", ignore_cleanup_errors=True) as name:
        folder, vm = Path(name), lab.vm
        lab.public(*lab.machines)
        storage = Storage(lab, folder)
        for secret in ["secret", "other"]:
            (folder / secret).write_text(os.urandom(32).hex())
        flags = f"--secret-file {folder}/secret"
        for machine in lab.machines:
            machine.variables |= KEYS | {"AWS_ENDPOINT_URL": f"https://{HOST}:8443"}
            machine.variables["SSL_CERT_FILE"] = str(storage.certificate)
        vm.options = ["--always-on"]
        lab.start()
        fill(lab, folder)
        back_up(lab, storage, folder, flags)
        destroy(lab)

        refused(lab, vm, f"restore {PLACE} {flags}", "backups of 3 nodes")
        refused(lab, vm, f"restore {PLACE}/vm --secret-file {folder}/other", "another secret")
        refused(lab, vm, f"restore s3://none/mesh {flags}", "does not exist")
        (folder / "stranger").write_text("AWS_ACCESS_KEY_ID=lab\nAWS_SECRET_ACCESS_KEY=wrong\n")
        stranger = f"--credentials-file {folder}/stranger"
        refused(lab, vm, f"restore {PLACE}/vm {flags} {stranger}", "SignatureDoesNotMatch")
        for machine in lab.machines:
            do(lab, "restore", machine, f"restore {PLACE}/{machine.name} {flags}")
            # From now on each backup soon replaces the one before it.
            machine.variables["KNHK_MESH_BACKUP__INTERVAL_SEC"] = "20"
            machine.variables["KNHK_MESH_BACKUP__KEEP"] = "1"
        old = storage.backups(vm)
        lab.each("restore", lambda machine: machine.start("up"), lab.machines)
        do(lab, "restore", vm, "leaders recover --yes --timeout 50s")
        verify(lab, folder)

        seen: set[str] = set()

        def is_replaced() -> bool:
            now = set(storage.backups(vm))
            seen.update(new := now - set(old))
            return len(seen) > len(new) == 1 and now >= set(old)

        lab.expect(
            "retention", "one new backup is left, and those of the lost disk", is_replaced, 90
        )
