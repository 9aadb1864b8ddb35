"""The workflows of Temporal, which refuses one that is defined in a function."""

# mypy: disable-error-code="import-not-found, untyped-decorator"

import asyncio
from datetime import timedelta
from functools import partial

from temporalio import activity, workflow

from . import steps

# Temporal has no default for the time limit of an attempt. A job that stalls gets that of
# knhk-mesh. The others get a short one, so that an attempt that is lost does not stop the run.
LONG, SHORT = timedelta(minutes=30), timedelta(seconds=5)
# A step may wait behind those of many other workflows, and no worker dies in their rows.
STEP = timedelta(minutes=1)


@workflow.defn(sandboxed=False)
class Fan:
    @workflow.run
    async def run(self, jobs: list[str]) -> str:
        call = partial(workflow.execute_activity, start_to_close_timeout=SHORT)
        parts = await asyncio.gather(*(call("run", job) for job in jobs))
        return str(await call("join", parts))


@activity.defn
async def step(name: str) -> str:
    return steps.value(name)


@workflow.defn(sandboxed=False)
class Steps:
    @workflow.run
    async def run(self, job: str, is_local: bool) -> str:
        call = workflow.execute_local_activity if is_local else workflow.execute_activity
        values = [await call(step, name, start_to_close_timeout=STEP) for name in steps.names(job)]
        return steps.result(job, values)
