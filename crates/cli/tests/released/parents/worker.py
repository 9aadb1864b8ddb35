"""usage: worker.py QUEUE...

Works until the queues are empty. Its function has two rounds of subtasks, in a queue whose name
ends with `-parts`. The stored parents were started with this function, so its items never change.
"""

import datetime
import sys

from knhk_mesh import current_task
from knhk_mesh.sync import connect


def parent(_body: object) -> str:
    task = current_task()
    parts = f"{task.queue}-parts"
    if task.checkpoint is None:
        task.save_checkpoint(task.queue.ljust(5000, "."))

    day = datetime.date(2026, 1, 1)
    items = ["twice", "twice", {"b": 1.5, "a": [None, "é"]}, day, task.checkpoint]
    first = task.subtasks(parts, items, stop_if_changed=True)
    second = task.subtasks(parts, items, batch="second", stop_if_changed=True)
    return " ".join(first + second)


def part(_item: object) -> str:
    return "today"


with connect() as mesh:
    functions = {queue: part if queue.endswith("-parts") else parent for queue in sys.argv[1:]}
    mesh.work(functions, until_empty=True)
