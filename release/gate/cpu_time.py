"""Runs a command, and writes the CPU seconds of all its processes to a file.

usage: cpu_time.py FILE COMMAND...

The shell's `time` would miss the nodes that a test starts with `--detach`, because their parent
does not wait for them. As a subreaper, this process becomes the parent of such orphans.
"""

import ctypes
import os
import resource
import signal
import sys
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


def main() -> int:
    report, *command = sys.argv[1:]
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        sys.exit(f"cannot become a subreaper: {os.strerror(ctypes.get_errno())}")

    # Python ignores the first two, and nohup the last. The command would inherit that, and tests
    # would wait for a program that their SIGHUP does not end.
    ignored = [signal.SIGPIPE, signal.SIGXFSZ, signal.SIGHUP]
    child = os.posix_spawnp(command[0], command, os.environ, setsigdef=ignored)
    while True:
        ended, status = os.wait()
        if ended == child:
            break

    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    Path(report).write_text(f"{usage.ru_utime + usage.ru_stime:.0f}\n")
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
