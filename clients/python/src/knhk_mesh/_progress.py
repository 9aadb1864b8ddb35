"""One line on the terminal with the progress of all maps that run."""

import os
import sys
import threading
import time
from contextlib import suppress

# The shortest time between two updates, and the time before the first one.
INTERVAL = 0.25

_lock = threading.RLock()
_shown: dict["Progress", str] = {}


def _draw(text: str) -> None:
    # The terminal may be gone.
    with suppress(OSError, ValueError):
        width = os.get_terminal_size(sys.stderr.fileno()).columns or 80
        # The cursor returns to the start, so that other output overwrites the line.
        sys.stderr.write(f"\x1b[K{text[: width - 1]}\r")
        sys.stderr.flush()


def is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


class Progress:
    def __init__(self, name: str, total: int | None) -> None:
        self._name, self._total = name, total
        self._began = self._drawn_at = time.monotonic()
        self._is_drawn = False
        self._shares_terminal = sys.stdout is not None and sys.stdout.isatty()

    def update(self, done: int) -> None:
        now = time.monotonic()
        if now - self._drawn_at < INTERVAL:
            return
        self._drawn_at, self._is_drawn = now, True
        rate = done / (now - self._began)
        parts = [f"{done:,} done" if self._total is None else f"{done:,} of {self._total:,}"]
        if done:
            parts.append(f"{rate:,.0f}/s" if rate >= 10 else f"{rate:.2g}/s")
        if done and self._total is not None:
            left = round(max(0, self._total - done) / rate)
            parts.append(f"{left} s left" if left < 120 else f"{left // 60} min left")
        with _lock:
            _shown[self] = f"{self._name}: {', '.join(parts)}"
            _draw(" | ".join(_shown.values()))

    def hide(self) -> None:
        """Makes way for what the program may print about a result."""
        if self._is_drawn and self._shares_terminal:
            self._is_drawn = False
            _draw("")

    def close(self) -> None:
        with _lock:
            if _shown.pop(self, None):
                _draw("")
