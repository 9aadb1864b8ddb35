"""Makes a pydantic-ai agent durable: in a task, each call of its model or of a tool is a step.

    agent = Agent("openai:gpt-5", name="chat", capabilities=[MeshDurability()])

Copy this file. `make chat` runs it under pydantic-ai's own tests for durable engines.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from knhk_mesh import Attempt, current_task
from pydantic_ai import RunContext
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    EventStreamHandlerId,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
)


@dataclass
class StepNames:
    """Gives a call the same name in each start of its task, also if tools end in another order."""

    runs: dict[str | None, int] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)

    def next(self, name: str, context: RunContext[Any] | None) -> str:
        if context:
            # The id of a run differs in each start, so runs are numbered as they begin.
            run = self.runs.setdefault(context.run_id, len(self.runs))
            name += f"/{run}/{context.run_step}/{context.tool_call_id or ''}"
        self.counts[name] += 1
        return f"{name}#{self.counts[name]}"


NAMES: WeakKeyDictionary[Attempt, StepNames] = WeakKeyDictionary()


class Steps(JournalCallableOperationBackend[None]):
    async def execute(
        self,
        *,
        operation_id: object,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        **_: object,
    ) -> object:
        if isinstance(operation_id, EventStreamHandlerId):
            # Each start has an output of its own, so the handler gets the events of tools again.
            return await body()

        task = current_task()
        context = next((it for it in cache_key if isinstance(it, RunContext)), None)
        return await task.step(NAMES.setdefault(task, StepNames()).next(name, context), body)


class MeshDurability(BaseDurabilityCapability[Any]):
    engine_spec = DurabilityEngineSpec(
        engine_name="knhk-mesh",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=JSON_CODEC,
        keeps_tasks_across_waits=False,
    )

    @property
    def in_durable_context(self) -> bool:
        try:
            current_task()
        except RuntimeError:
            return False
        # An agent that a tool runs is part of that tool's step.
        return not self.in_durable_unit

    def get_durable_operation_backend(self) -> Steps:
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return Steps(agent_name=self.name, default_model_id=self.default_model_id, config=config)
