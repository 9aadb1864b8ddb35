"""`--capture`: copies what a call writes to `sys.stdout` and `sys.stderr` to its task's log."""

import sys
from collections.abc import Iterable
from typing import IO, Any

from ._attempt import running_task
from .models import Stream


class _Tee:
    """Stands in for a stream of the process, which goes on getting everything."""

    def __init__(self, original: IO[Any], stream: Stream) -> None:
        self._original = original
        self._stream = stream

    def write(self, data: str | bytes) -> int:
        written = self._original.write(data)
        if data and (task := running_task()):
            task._open_output().writers[self._stream].write(data)
        return written

    def flush(self) -> None:
        self._original.flush()
        if (task := running_task()) and task._output:
            task._output.writers[self._stream].flush()

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> object:
        value = getattr(self._original, name)
        return _Tee(value, self._stream) if name == "buffer" else value


def install() -> None:
    """Has to run before the user's import, because a handler of `logging` keeps its stream."""
    sys.stdout = _Tee(sys.stdout, "stdout")
    sys.stderr = _Tee(sys.stderr, "stderr")
