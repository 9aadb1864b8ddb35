"""The other task systems. Each imports its package late, so that a run loads only its own."""

# mypy: disable-error-code="import-not-found, import-untyped, untyped-decorator"

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from labs.bench.clients.servers import free_port

from . import steps
from .functions import join, print_result, run
from .processes import require_only_loopback
from .system import QUEUE, WORKERS, WORKFLOWS, System, wait_until


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True).returncode == 0


class Celery(System):
    module, programs = "celery", ("valkey-server",)

    def __init__(self, fsync: bool) -> None:
        super().__init__()
        self.options = ["--appendonly", "yes", "--appendfsync", "always"] if fsync else []
        store = "fsync at 1 server" if fsync else "memory, and a snapshot every 1 to 60 minutes"
        self.durability = f"{store}; a task is lost if its worker dies"

    def define(self, url: str) -> None:
        import celery

        self.app = celery.Celery(broker=url, backend=url)
        self.run = self.app.task(name="run")(run)
        self.join = self.app.task(name="join")(join)

    def start(self) -> None:
        port = str(free_port())
        subprocess.Popen(["valkey-server", "--bind", "127.0.0.1", "--port", port, *self.options])
        wait_until("Valkey answers", lambda: succeeds("valkey-cli", "-p", port, "ping"))
        self.start_workers([f"redis://127.0.0.1:{port}"] * WORKERS)
        self.define(f"redis://127.0.0.1:{port}")

    def work(self, address: str) -> None:
        self.define(address)
        self.app.worker_main(["worker", "--concurrency=1", f"--hostname=worker{os.getpid()}"])

    def submit(self, jobs: list[str]) -> list[Any]:
        return [self.run.delay(job) for job in jobs]

    def collect(self, handles: list[Any]) -> list[str]:
        return [handle.get() for handle in handles]

    def fan(self, jobs: list[str]) -> str:
        from celery import chord

        return str(chord([self.run.s(job) for job in jobs])(self.join.s()).get())


class Ray(System):
    module = "ray"
    durability = "none: tasks are in the memory of the submitter, and end with it"

    def start(self) -> None:
        require_only_loopback()

        # Without this file, Ray asks the metadata addresses of three clouds, even if its usage
        # reports are off. Without the second variable, it looks for a route to a public address.
        (Path.home() / "ray_bootstrap_config.yaml").write_text("{}\n")
        os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
        import ray

        ray.init(address="local", num_cpus=WORKERS, num_gpus=0, include_dashboard=False)
        self.get: Any = ray.get
        self.run: Any = ray.remote(run)
        self.join: Any = ray.remote(lambda *parts: join(list(parts)))

    def submit(self, jobs: list[str]) -> list[Any]:
        return [self.run.remote(job) for job in jobs]

    def collect(self, handles: list[Any]) -> list[str]:
        return list(self.get(handles))

    def fan(self, jobs: list[str]) -> str:
        return str(self.get(self.join.remote(*self.submit(jobs))))


class Temporal(System):
    module, programs = "temporalio", ("temporal",)
    has_workflows = True

    def __init__(self, local: bool) -> None:
        super().__init__()
        self.is_local = local
        self.has_jobs = self.can_kill_worker = not local
        self.durability = "fsync at 1 server (SQLite with WAL)"
        if local:
            self.durability += "; steps are stored together, so a crash repeats finished ones"

    def start(self) -> None:
        port = free_port()
        server = f"""temporal server start-dev --headless --ip 127.0.0.1 --port {port}
            --db-filename temporal.db --sqlite-pragma journal_mode=WAL
            --dynamic-config-value activity.enableStandalone=true
            --dynamic-config-value system.enableActivityEagerExecution=true
            --dynamic-config-value frontend.enableServerVersionCheck=false"""
        subprocess.Popen(server.split(), env={**os.environ, "TEMPORAL_VERSION_CHECK_DISABLED": "1"})
        from temporalio.client import Client

        address = f"127.0.0.1:{port}"
        health = ["temporal", "operator", "cluster", "health", "--address", address]
        wait_until("Temporal answers", lambda: succeeds(*health))
        self.start_workers([address] * WORKERS)
        self.wait = asyncio.Runner().run
        self.client = self.wait(Client.connect(address))

    def work(self, address: str) -> None:
        from temporalio import activity
        from temporalio.client import Client
        from temporalio.worker import Worker

        from .workflow import Fan, Steps, step

        async def serve() -> None:
            client = await Client.connect(address)
            if self.runs_workflows:
                await Worker(client, task_queue=QUEUE, workflows=[Steps], activities=[step]).run()
                return

            await Worker(
                client,
                task_queue=QUEUE,
                workflows=[Fan],
                activities=[activity.defn(run), activity.defn(join)],
                activity_executor=ThreadPoolExecutor(1),
                max_concurrent_activities=1,
            ).run()

        asyncio.run(serve())

    def each(self, call: Callable[[Any], Awaitable[Any]], items: list[Any]) -> list[Any]:
        """Temporal has no call for a list, so this makes 32 calls at a time."""

        async def some(first: int) -> list[Any]:
            return await asyncio.gather(*map(call, items[first : first + 32]))

        return [it for first in range(0, len(items), 32) for it in self.wait(some(first))]

    def submit(self, jobs: list[str]) -> list[Any]:
        from .workflow import LONG, SHORT

        if self.runs_workflows:
            run = partial(self.client.start_workflow, "Steps", task_queue=QUEUE)
            return self.each(lambda job: run(args=[job, self.is_local], id=uuid.uuid4().hex), jobs)

        limit = LONG if jobs[0].startswith("stall:") else SHORT
        start = partial(
            self.client.start_activity, "run", task_queue=QUEUE, start_to_close_timeout=limit
        )
        return self.each(lambda job: start(job, id=uuid.uuid4().hex), jobs)

    def collect(self, handles: list[Any]) -> list[str]:
        return self.each(lambda handle: handle.result(), handles)

    def fan(self, jobs: list[str]) -> str:
        id = uuid.uuid4().hex
        return str(self.wait(self.client.execute_workflow("Fan", jobs, id=id, task_queue=QUEUE)))


class Dbos(System):
    module, programs = "dbos", ("initdb", "postgres")
    durability = "fsync at 1 server (PostgreSQL)"
    has_workflows = True
    # With its default of 1 s, a worker with one slot would run one task a second.
    poll = 0.01

    def start(self) -> None:
        port = str(free_port())
        os.mkdir("postgres")
        shutil.chown("postgres", "nobody")  # PostgreSQL refuses to run as root.
        create = "initdb -D postgres -U bench -A trust -E UTF8 --no-sync"
        subprocess.run(create.split(), user="nobody", check=True)
        server = f"""postgres -D postgres -h 127.0.0.1 -p {port}
            -c unix_socket_directories= -c dynamic_shared_memory_type=sysv"""
        subprocess.Popen(server.split(), user="nobody")
        from dbos import DBOS, DBOSClient
        from sqlalchemy import create_engine

        wait_until(
            "PostgreSQL answers", lambda: succeeds("pg_isready", "-h", "127.0.0.1", "-p", port)
        )
        url = f"postgresql+psycopg://bench@127.0.0.1:{port}/postgres"
        self.start_workers([url] * WORKERS)
        wait_until("DBOS has its tables", Path("migrated").exists)
        self.engine = create_engine(url)
        self.client = DBOSClient(system_database_url=url)
        if self.runs_workflows:
            self.define(url)
            DBOS.listen_queues([])
            DBOS.launch()

    def define(self, url: str) -> None:
        from dbos import DBOS

        # Otherwise the version is a hash of the workflows, and the submitter has fewer of them.
        config: Any = {"name": "bench", "application_version": "1", "system_database_url": url}
        DBOS(config=config | {"executor_id": f"worker{os.getpid()}"})
        step = DBOS.step(name="step")(steps.value)

        @DBOS.workflow(name="steps")
        def workflow(job: str) -> str:
            return steps.result(job, [step(name) for name in steps.names(job)])

        self.workflow = workflow

    def work(self, address: str) -> None:
        from dbos import DBOS

        self.define(address)
        run_flow, join_flow = DBOS.workflow(name="run")(run), DBOS.workflow(name="join")(join)

        @DBOS.workflow(name="fan")
        def fan(jobs: list[str]) -> str:
            handles = [DBOS.enqueue_workflow(QUEUE, run_flow, job) for job in jobs]
            return str(join_flow(self.collect(handles)))

        DBOS.launch()
        if self.runs_workflows:
            # Eight workflows last longer than this, and more polls would only cost CPU time.
            DBOS.register_queue(QUEUE, worker_concurrency=WORKFLOWS, polling_interval_sec=0.1)
        else:
            DBOS.register_queue(QUEUE, worker_concurrency=1, polling_interval_sec=self.poll)
            DBOS.register_queue("parents", polling_interval_sec=10 * self.poll)
        Path("migrated").touch()
        signal.pause()

    def submit(self, jobs: list[str]) -> list[Any]:
        name = "steps" if self.runs_workflows else "run"
        options: Any = {"queue_name": QUEUE, "workflow_name": name}
        with self.engine.begin() as transaction:
            return [self.client.enqueue_in_transaction(transaction, options, job) for job in jobs]

    def collect(self, handles: list[Any]) -> list[str]:
        return [handle.get_result(polling_interval_sec=self.poll) for handle in handles]

    def call(self, job: str) -> str:
        """A single workflow is fastest without a queue, in the process of its caller."""
        return str(self.workflow(job)) if self.runs_workflows else super().call(job)

    def fan(self, jobs: list[str]) -> str:
        options: Any = {"queue_name": "parents", "workflow_name": "fan"}
        return self.collect([self.client.enqueue(options, jobs)])[0]


class HyperQueue(System):
    """Its package has no `hq` command, so the server and the workers are threads of the run."""

    module = "hyperqueue"
    durability = "none: memory, without the optional journal; results are plain files"
    can_kill_worker = False
    poll = 1.0

    def start(self) -> None:
        from hyperqueue import Job, LocalCluster
        from hyperqueue.cluster import WorkerConfig
        from hyperqueue.task.function import PythonEnv

        self.cluster = LocalCluster(os.path.abspath("server"))
        for _ in range(WORKERS):
            self.cluster.start_worker(WorkerConfig(cores=1))
        self.client = self.cluster.client(python_env=PythonEnv(sys.executable))
        self.new_job: Any = Job

    def send(self, add: Callable[..., object], items: list[Any]) -> list[Any]:
        """Submits a task for each item, whose output goes to a file."""
        job, files = self.new_job(), [uuid.uuid4().hex for _ in items]
        for item, file in zip(items, files, strict=True):
            add(job, item, stdout=file, stderr=None)
        submitted = self.client.submit(job)
        return [(submitted, file) for file in files]

    def add_function(self, job: object, item: str, **files: object) -> None:
        self.new_job.function(job, print_result, args=[item], **files)

    def submit(self, jobs: list[str]) -> list[Any]:
        step = 50_000_000 // max(map(len, jobs))  # It refuses a job of 200 MB.
        handles = []
        for first in range(0, len(jobs), step):
            handles += self.send(self.add_function, jobs[first : first + step])
        return handles

    def collect(self, handles: list[Any]) -> list[str]:
        self.client.wait_for_jobs(list({job.id: job for job, _ in handles}.values()))
        return [Path(file).read_text() for _, file in handles]

    def shell(self, commands: list[str]) -> list[str]:
        return self.collect(self.send(self.new_job.program, [["sh", "-c", it] for it in commands]))

    def fan(self, jobs: list[str]) -> str:
        def print_joined(*files: str) -> None:
            print(join([Path(file).read_text() for file in files]), end="")

        job, files = self.new_job(), [uuid.uuid4().hex for _ in jobs]
        add = partial(job.function, stderr=None)
        parts = [add(print_result, args=[a], stdout=b) for a, b in zip(jobs, files, strict=True)]
        add(print_joined, args=files, stdout="joined", deps=parts)
        return self.collect([(self.client.submit(job), "joined")])[0]
