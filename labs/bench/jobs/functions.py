"""What the workers run. It imports little, because HyperQueue loads it for each task."""

import os
import subprocess
import time


def run(job: str) -> str:
    """The function that the workers of all systems run. A job is `kind:text`."""
    kind, _, text = job.partition(":")
    if kind == "shell":
        return subprocess.check_output(["sh", "-c", text], text=True)
    if kind == "flip":
        return text[::-1]
    if kind in ("sleep", "pid"):
        time.sleep(0.1)
        return text if kind == "sleep" else str(os.getpid())
    if kind == "stall" and not os.path.lexists(text):  # Only the first attempt stalls.
        os.symlink(str(os.getpid()), text)
        time.sleep(3600)
    return text


def join(parts: list[str]) -> str:
    return ",".join(parts)


def print_result(job: str) -> None:
    print(run(job), end="")
