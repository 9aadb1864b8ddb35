"""Runs jobs that do not fit into memory, and prints the peak memory of each node. It needs Linux.

backlog  A million tasks of 100 bytes wait, while a learner joins. They are backed up and restored.
results  200,000 tasks of 2 KB get results of 3 KB on three nodes, whose leader is killed once.
mapping  `map` gives 300,000 items to `work` on three nodes. Memory and disks have to stay level.
keys     Tasks with 10,000 and 100,000 keys, and other keys beside one that has 100,000 tasks.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import knhk_mesh
from knhk_mesh import sync

from labs.harness.node import memory_mb
from labs.harness.waiting import require

from .servers import TIMEOUT, LoopbackNode, await_voters

QUEUE = "large"
WORKERS_PER_NODE = 32
BEGAN = time.monotonic()


def disk_mb(folder: Path) -> float:
    blocks = 0
    for path in folder.rglob("*"):
        # The node removes files meanwhile.
        with suppress(FileNotFoundError):
            blocks += path.lstat().st_blocks
    return round(blocks * 512 / 1e6, 1)


def report(step: str, nodes: list[LoopbackNode], **figures: object) -> None:
    row = {
        "step": step,
        "seconds": round(time.monotonic() - BEGAN, 1),
        "peak_mb": [round(memory_mb(node.process.pid, "VmHWM")) for node in nodes],
        "disk_mb": [disk_mb(node.folder) for node in nodes],
    }
    print(json.dumps(row | figures), flush=True)


def bodies(numbers: range, size: int) -> Iterator[str]:
    return (f"{number:0{size}}" for number in numbers)


def cycle_ms(mesh: sync.Mesh) -> float:
    """The median time to take and finish one task."""
    times = []
    for _ in range(500):
        began = time.perf_counter()
        with mesh.take(QUEUE) as task:
            task.result = "done"
        times.append(time.perf_counter() - began)
    return round(1000 * statistics.median(times), 3)


def peak_mb_of(command: list[str]) -> int:
    """Runs a command. Linux counts the memory of this program too, so this is an upper limit."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"`{command[1]}` has failed")
    return round(usage.ru_maxrss * 1024 / 1e6)


def backlog(nodes: list[LoopbackNode], count: int) -> None:
    voter, learner, restored = nodes
    invitation = voter.start("up", *voter.options)["invitation"]
    with sync.connect("author", data_dir=voter.folder) as mesh:
        mesh.add_tasks(QUEUE, bodies(range(1_500), 100))
        few = cycle_ms(mesh)
        mesh.add_tasks(QUEUE, bodies(range(count - 500), 100))
        report("added", [voter], cycle_ms_with_1000=few, cycle_ms=cycle_ms(mesh))
    learner.start("join", invitation, *learner.options)
    backup = voter.folder.with_name("backup")
    backup_mb = peak_mb_of(voter.command("backup", backup, "--with-keys"))

    def has_caught_up() -> bool:
        status = json.loads(voter.run("status", "-o", "json").stdout)
        return learner.folder.name in status["copies"][0]["current"]

    require("the learner is current", has_caught_up, TIMEOUT)
    report("learner and backup", [voter, learner], command_mb=backup_mb)
    voter.process.kill()
    voter.process.wait()
    voter.start("up")
    with sync.connect("worker", data_dir=voter.folder) as mesh:
        cycle_ms(mesh)
    report("restarted", [voter, learner])

    voter.stop()
    learner.stop()
    restore_mb = peak_mb_of(restored.command("restore", backup))
    restored.start("up")
    recover_mb = peak_mb_of(restored.command("leaders", "recover", "--yes"))
    waiting = restored.json("task", "list")[0]["waiting"]
    report("restored", [restored], command_mb=max(restore_mb, recover_mb), waiting=waiting)
    if waiting != count:
        raise SystemExit(f"{waiting} of {count} tasks were restored")


def result_of(body: str) -> str:
    return body + body[-1_000:]


async def work(folder: Path, done: list[int]) -> None:
    async def worker(mesh: knhk_mesh.Mesh) -> None:
        try:
            while True:
                async with mesh.take(QUEUE, until_empty=True) as task:
                    task.result = result_of(str(task.body))
                done[0] += 1
        except knhk_mesh.Empty:
            pass

    async with knhk_mesh.connect("worker", data_dir=folder) as mesh:
        await asyncio.gather(*(worker(mesh) for _ in range(WORKERS_PER_NODE)))


async def work_through_failover(nodes: list[LoopbackNode], count: int) -> None:
    name = json.loads(nodes[0].run("leaders", "-o", "json").stdout)[0]["leader"]
    leader = next(node for node in nodes if node.folder.name == name)
    done = [0]
    workers = asyncio.gather(*(work(node.folder, done) for node in nodes if node is not leader))
    while done[0] < count // 2 and not workers.done():
        await asyncio.sleep(0.1)
    report("before the leader is killed", nodes, leader=name)
    leader.process.kill()
    await asyncio.sleep(3)
    await asyncio.to_thread(leader.start, "up")
    await workers


def found_mesh(nodes: list[LoopbackNode]) -> None:
    invitation = nodes[0].start("up", *nodes[0].options)["invitation"]
    for node in nodes[1:]:
        node.start("join", invitation, *node.options)
    await_voters(nodes[0], len(nodes))


def results(nodes: list[LoopbackNode], count: int) -> None:
    found_mesh(nodes)
    with sync.connect("author", data_dir=nodes[1].folder) as mesh:
        mesh.add_tasks(QUEUE, bodies(range(count), 2_000), batch="job")
    report("added", nodes)
    asyncio.run(work_through_failover(nodes, count))
    report("done", nodes)
    with sync.connect("author", data_dir=nodes[1].folder) as mesh:
        with mesh.follow_results(QUEUE, batch="job") as finished:
            pairs = zip(finished, bodies(range(count), 2_000), strict=True)
            wrong = sum(task.result != result_of(body) for task, body in pairs)
        report("read", nodes, wrong=wrong)
    nodes[1].run("task", "clear", QUEUE, "--timeout", "5m")
    require("the disks are free", lambda: all(disk_mb(it.folder) < 100 for it in nodes), 120)
    report("cleared", nodes)
    if wrong:
        raise SystemExit(f"{wrong} results were wrong")


def serve(folder: Path) -> None:
    sync.connect("worker", data_dir=folder).work(QUEUE, result_of, concurrency=WORKERS_PER_NODE)


def mapping(nodes: list[LoopbackNode], count: int) -> None:
    found_mesh(nodes)
    context = multiprocessing.get_context("spawn")
    workers = [context.Process(target=serve, args=[it.folder], daemon=True) for it in nodes[1:]]
    for worker in workers:
        worker.start()
    with sync.connect("author", data_dir=nodes[0].folder) as mesh:
        pairs = zip(
            mesh.map(QUEUE, bodies(range(count), 100)), bodies(range(count), 100), strict=True
        )
        for number, (result, body) in enumerate(pairs, 1):
            if result != result_of(body):
                raise SystemExit(f"result {number} is wrong")
            if number % (count // 6) == 0:
                report(f"{number} read", nodes, caller_mb=round(memory_mb(os.getpid(), "VmHWM")))
    for worker in workers:
        worker.terminate()
        worker.join()


def add_with_own_keys(mesh: sync.Mesh, queue: str, count: int) -> None:
    tasks = (knhk_mesh.NewTask(body, key=body) for body in bodies(range(count), 100))
    mesh.add_tasks(queue, tasks)


def keys(nodes: list[LoopbackNode], count: int) -> None:
    node = nodes[0]
    node.start("up", *node.options)
    with sync.connect("author", data_dir=node.folder) as mesh:
        for size in (count // 10, count):
            queue = f"keys-{size}"
            began = time.monotonic()
            add_with_own_keys(mesh, queue, size)
            mesh.work(queue, result_of, until_empty=True)
            report(f"{size} keys", [node], job_seconds=round(time.monotonic() - began, 2))

        add_with_own_keys(mesh, QUEUE, 500)
        alone = cycle_ms(mesh)
        mesh.add_tasks(QUEUE, bodies(range(count), 100), key="busy")
        add_with_own_keys(mesh, QUEUE, 500)
        # The first task holds its key, so the cycles get only tasks of the other keys.
        with mesh.take(QUEUE):
            report("busy key", [node], cycle_ms_alone=alone, cycle_ms=cycle_ms(mesh))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--only", choices=["backlog", "results", "mapping", "keys"])
    parser.add_argument("--scale", type=float, default=1, help="a factor for the numbers of tasks")
    args = parser.parse_args()
    jobs = (backlog, 1_000_000), (results, 200_000), (mapping, 300_000), (keys, 100_000)
    for job, count in jobs:
        if args.only in (None, job.__name__):
            with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
                nodes = [LoopbackNode(stack, args.binary, Path(name) / f"n{n}") for n in range(3)]
                job(nodes, round(count * args.scale))


if __name__ == "__main__":
    main()
