"""A small swarm: a lead finds reviewers by skill, asks them, and notices one that dies.

Run it with `python swarm.py`. It starts a node if none runs, and `knhk-mesh down` stops that.
"""

import json
import subprocess
import sys
import threading
import time
import uuid

from knhk_mesh.sync import Mesh, connect

FILES = ["parser.rs", "lexer.rs", "main.rs"]
# A heartbeat expires after so many seconds, and is renewed three times as often.
HEARTBEAT_TTL = 3


def send_heartbeats(mesh: Mesh, key: str) -> None:
    while True:
        mesh.set(key, mesh.address, ttl=HEARTBEAT_TTL)
        time.sleep(HEARTBEAT_TTL / 3)


def add_to_plan(mesh: Mesh, job: str, step: str) -> None:
    # `update` loses no edit of another agent. `get` and `set` could.
    mesh.update(f"{job}/plan", lambda plan: [*(plan or []), step], json=True, ttl="1h")


def review(job: str, name: str) -> None:
    """The program of a reviewer. It answers questions until it is stopped."""
    with connect(name, skills=[job]) as mesh:
        key = f"{job}/alive/{name}"
        threading.Thread(target=send_heartbeats, args=(mesh, key), daemon=True).start()

        # A message at which this program fails five times returns to its sender.
        with mesh.inbox(max_deliveries=5) as letters:
            for letter in letters:
                add_to_plan(mesh, job, f"{name} reviews {letter.message!s}")
                mesh.reply(letter, "on it")


def find_reviewers(mesh: Mesh, job: str, count: int) -> list[str]:
    """Waits until so many reviewers run, and returns their addresses."""
    while len(found := mesh.find(skill=job, state="idle").agents) < count:
        time.sleep(0.1)
    return sorted(agent.address for agent in found)


def lead(mesh: Mesh, job: str, programs: dict[str, subprocess.Popen[bytes]]) -> None:
    reviewers = find_reviewers(mesh, job, len(programs))
    print("found", ", ".join(reviewers))

    files = dict(zip(reviewers, FILES, strict=True))
    for reviewer, file in files.items():
        print(f"{reviewer}: {mesh.ask(reviewer, file).message!s}")

    with mesh.watch(f"{job}/alive/") as heartbeats:
        programs["ann"].kill()
        # A key without a value has expired.
        expired = next(item for item in heartbeats if item.value is None)

    name = str(expired.key).rpartition("/")[2]
    dead = next(address for address in reviewers if address.startswith(f"{name}@"))
    successor = next(address for address in reviewers if address != dead)
    print(f"{dead} has died, so {successor} takes over")
    add_to_plan(mesh, job, f"{name} has died")
    mesh.ask(successor, files[dead])

    print("the plan:")
    for step in json.loads(mesh.get_bytes(f"{job}/plan") or b"[]"):
        print(" -", step)


def main() -> None:
    # Each run has its own skill and keys.
    job = f"review-{uuid.uuid4().hex[:8]}"
    with connect("lead", start=True) as mesh:
        names = ["ann", "ben", "cat"]
        programs = {name: subprocess.Popen([sys.executable, __file__, job, name]) for name in names}
        try:
            lead(mesh, job, programs)
        finally:
            for program in programs.values():
                program.terminate()
                program.wait()


if __name__ == "__main__":
    if len(sys.argv) == 3:
        review(sys.argv[1], sys.argv[2])
    else:
        main()
