"""An orchestrator that hands the parts of a question to sub-agents, and pays for each once.

    python -m knhk_mesh work research,questions orchestrator:AGENTS --capture
    echo "tides and moons" | knhk-mesh task run questions

docs/reference/subtasks.md explains it.
"""

from knhk_mesh import current_task


def ask_model(prompt: str) -> str:
    """Stands for a paid call."""
    print("paid:", prompt)
    return prompt.split(": ", 1)[1]


def orchestrate(question: str) -> str:
    task = current_task()

    # This function starts again after its subtasks, and a model never plans twice alike.
    topics = task.checkpoint
    if topics is None:
        topics = ask_model(f"split into topics: {question}").split(" and ")
        task.save_checkpoint(topics)

    notes = task.subtasks("research", topics)
    return ask_model(f"combine: {'; '.join(notes)}")


def research(topic: str) -> str:
    return ask_model(f"research: notes on {topic}")


AGENTS = {"research": research, "questions": orchestrate}
