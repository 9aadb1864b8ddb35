"""`python -m knhk_mesh work QUEUE module:function`: the command line of `_supervisor`."""

import argparse
import logging
import sys
from pathlib import Path
from typing import Any

from ._errors import MeshError
from ._supervised import Settings
from ._supervisor import Supervisor
from ._time import seconds

DESCRIPTION = """Serves a queue with a function in several processes, and replaces those that
crash, hang or keep failing. Each process imports the module once, and has its number, from 0, in
the variable KNHK_PROCESS."""
WORK_OPTIONS = ("concurrency", "chunk_size", "until_empty", "ttl", "authors", "drain", "lists")
CONNECT_OPTIONS = ("agent", "data_dir", "url", "token", "scope", "reconnect")


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of at least 1")
    return int(text)


def _time(text: str) -> float:
    try:
        return seconds(text)
    except MeshError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _queues(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    if not all(names):
        raise argparse.ArgumentTypeError(f"a name in {text!r} is empty")
    return names


def _target(text: str) -> str:
    module, _, name = text.partition(":")
    if not module or not name or "/" in module or module.endswith(".py"):
        raise argparse.ArgumentTypeError("write model:embed for the function embed in model.py")
    return text


def _token(path: str) -> str:
    try:
        return Path(path).read_text().strip()
    except OSError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m knhk_mesh")
    commands = parser.add_subparsers(dest="command", required=True)
    work = commands.add_parser("work", help="serves a queue", description=DESCRIPTION)
    count: dict[str, Any] = {"type": _count, "metavar": "N"}
    time: dict[str, Any] = {"type": _time, "metavar": "TIME"}

    add = work.add_argument
    add(
        "queue",
        metavar="QUEUE",
        type=_queues,
        help="or several with commas, in the order of preference",
    )
    add(
        "target",
        metavar="module:function",
        type=_target,
        help="is called with each body; or a mapping from queues to functions",
    )
    add("--processes", **count, default=1, help="number of processes (default 1)")
    add("--max-tasks", **count, help="replaces a process after this many attempts")
    add("--concurrency", **count, default=1, help="calls at a time in each process (default 1)")
    add("--chunk-size", **count, help="calls the function with lists of up to this many bodies")
    add("--no-lists", dest="lists", action="store_false", help="takes even short tasks singly")
    add("--capture", action="store_true", help="copies print and logging to the log of the task")
    add("--until-empty", action="store_true", help="ends when no task waits or is running")
    add("--drain", **time, default=30, help="grace period after SIGTERM (default 30s)")
    add("--ttl", **time, default=30, help="the lease of a task (default 30s)")
    add(
        "--author",
        "--authors",
        dest="authors",
        action="append",
        metavar="NODE",
        help="takes only tasks that this node has signed; can be repeated",
    )
    add("--agent", metavar="NAME", help="the name of the worker (default: that of the node)")
    add("--data-dir", metavar="DIR", help="the data folder of the node")
    add("--url", help="the URL of the node, instead of its socket")
    add("--token-file", dest="token", metavar="FILE", type=_token, help="the file with the token")
    add("--scope", choices=("mesh", "region"), default="mesh", help="the scope of the queue")
    add("--reconnect", **time, help="exits if the node is offline this long (default: never)")
    return parser


def main() -> int:
    options = vars(_parser().parse_args())
    logging.basicConfig(format="%(message)s")

    settings = Settings(
        queues=options["queue"],
        target=options["target"],
        max_tasks=options["max_tasks"],
        capture=options["capture"],
        work={name: options[name] for name in WORK_OPTIONS},
        connect={name: options[name] for name in CONNECT_OPTIONS},
    )
    return Supervisor(settings).run(options["processes"])


if __name__ == "__main__":
    sys.exit(main())
