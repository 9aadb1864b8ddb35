"""Runs the example's adapter under pydantic-ai's own tests for durable engines, at a real node."""

import json
import os
from contextlib import ExitStack
from functools import partial

import pytest
from durability import MeshDurability
from knhk_mesh import connect
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from labs.bench.clients.servers import LoopbackNode


class Engine:
    """A run is a task that ends in a wait. Its recovery is the start that follows the signal."""

    name = "knhk-mesh"

    def __init__(self, mesh):
        self.mesh, self.agents = mesh, {}

    def durability(self):
        return MeshDurability()

    async def run(self, agent, prompt):
        id = await self.mesh.add_task("runs", prompt)
        self.agents[id] = agent, prompt
        return await self.start(id, agent, prompt)

    async def recover(self, run, *, after=None):
        agent, prompt = self.agents[run.id]
        if after is None:
            await self.mesh.signal("runs", run.id, "recover")
            return await self.start(run.id, agent, prompt)

        # Steps cannot be taken back, so a new task gets copies of the first ones.
        kept = (await self.steps(run.id))[:after]
        id = await self.mesh.add_task("runs", prompt)
        async with self.mesh.take("runs") as task:
            for step in kept:
                await task.step(step.name, partial(value_of, step))
            await task.wait_for("copied")
        await self.mesh.signal("runs", id, "copied")
        return await self.start(id, agent, prompt)

    async def start(self, id, agent, prompt):
        async with self.mesh.take("runs") as task:
            assert task.id == id
            try:
                output = (await agent.run(prompt)).output
            except Exception as error:
                output = error
            await task.wait_for("recover")

        units = [step.name.removeprefix(f"{agent.name}__") for step in await self.steps(id)]
        return EngineRun(id, output, units)

    async def steps(self, id):
        return [step for step in await self.mesh.steps("runs", id) if step.kind == "step"]


def value_of(step):
    is_json = step.result_type == "application/json"
    return json.loads(step.result) if is_json else step.result


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with ExitStack() as stack:
        node = LoopbackNode(stack, os.environ["KNHK_MESH_BIN"], tmp_path_factory.mktemp("n"))
        node.start("up", *node.options)
        yield node


class TestMesh(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    async def engine(self, node):
        async with connect(data_dir=node.folder) as mesh:
            yield Engine(mesh)
