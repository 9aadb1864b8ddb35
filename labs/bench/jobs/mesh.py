"""knhk-mesh through its blocking Python client, and through `task run` for shell commands."""

import asyncio
import json
import os
import subprocess
from functools import partial
from typing import Any

from . import steps
from .functions import join, run
from .system import QUEUE, WORKERS, WORKFLOWS, System, wait_until

# The folder of a run has a link to the build that it measures.
BINARY = "./knhk-mesh"


async def work_on_workflows(folder: str) -> None:
    from knhk_mesh import connect, current_task

    async def workflow(job: str) -> str:
        step = current_task().step
        values = [await step(name, partial(steps.value, name)) for name in steps.names(job)]
        return steps.result(job, values)

    async with connect(f"worker{os.getpid()}", data_dir=folder) as mesh:
        await mesh.work(QUEUE, workflow, concurrency=WORKFLOWS)


class Knhk(System):
    # The client itself comes from a checkout, and is imported only within a run.
    module = "pydantic"
    has_workflows = True

    def __init__(self, nodes: int) -> None:
        super().__init__()
        self.folders = [f"node{number}" for number in range(nodes)]
        # With three nodes, the submitter and each worker have their own.
        self.of_workers = [self.folders[number % nodes] for number in range(1, WORKERS + 1)]
        self.has_shell_workers = False
        self.durability = f"fsync at {nodes // 2 + 1} of {nodes} nodes"

    def start(self) -> None:
        from knhk_mesh.sync import connect

        verb = ["up"]
        for folder in self.folders:
            options = ["--name", folder, "--data-dir", folder, "--bind", "127.0.0.1:0", "-ojson"]
            node = subprocess.Popen([BINARY, *verb, *options], stdout=subprocess.PIPE)
            assert node.stdout
            started = json.loads(node.stdout.readline())
            if verb == ["up"]:
                verb = ["join", started["invitation"]]

        self.start_workers(self.of_workers)
        self.mesh = connect("submitter", data_dir=self.folders[0])
        wait_until("all nodes vote", lambda: self.voters() == len(self.folders))

    def voters(self) -> int:
        command = [BINARY, "leaders", "--data-dir", self.folders[0], "-ojson"]
        return len(json.loads(subprocess.check_output(command))[0]["voters"])

    def work(self, address: str) -> None:
        from knhk_mesh.sync import connect

        if self.runs_workflows:
            asyncio.run(work_on_workflows(address))
            return

        self.mesh = connect(f"worker{os.getpid()}", data_dir=address)
        self.mesh.work(QUEUE, self.serve)

    def serve(self, job: str) -> str:
        if not job.startswith("join:"):
            return run(job)
        parts = self.mesh.results(QUEUE, batch=job.removeprefix("join:"))
        return join([str(part) for part in parts.values()])

    def submit(self, jobs: list[str]) -> list[Any]:
        return list(self.mesh.add_tasks(QUEUE, jobs))

    def collect(self, handles: list[Any]) -> list[str]:
        self.mesh.wait_for_tasks(QUEUE)
        if len(handles) == 1:
            return [str(self.mesh.task(QUEUE, handles[0]).result)]
        results = self.mesh.results(QUEUE)
        return [str(results[id]) for id in handles]

    def call(self, job: str) -> str:
        """This is the counterpart of Ray's `get(function.remote(job))`."""
        return str(self.mesh.submit(QUEUE, job).result())

    def map(self, jobs: list[str]) -> list[str]:
        return list(self.mesh.map(QUEUE, jobs))

    def fan(self, jobs: list[str]) -> str:
        self.mesh.add_tasks(QUEUE, jobs, batch="part")
        return self.collect([self.mesh.add_task(QUEUE, "join:part", after=["part"])])[0]

    def shell(self, commands: list[str]) -> list[str]:
        if not self.has_shell_workers:
            self.has_shell_workers = True
            for folder in self.of_workers:
                worker = [BINARY, "work", "shell", "--data-dir", folder, "-I{}"]
                subprocess.Popen([*worker, "--", "sh", "-c", "{}"])
        command = [BINARY, "task", "run", "shell", "--data-dir", self.folders[0]]
        output = subprocess.check_output(command, input="\n".join(commands), text=True)
        return output.splitlines(keepends=True)

    def clear(self) -> None:
        self.mesh.clear_queue(QUEUE)
