"""A line between a box and the internet that can be slow, lossy or full. `line.c` carries it."""

from __future__ import annotations

import subprocess
import threading
import zlib
from dataclasses import astuple, dataclass
from typing import NamedTuple

from .native import compiled
from .waiting import Failed
from .wiring import Box


@dataclass(frozen=True)
class Shape:
    """Delay, jitter and loss apply to each direction. A rate of 0 has no limit."""

    delay_ms: float = 0
    jitter_ms: float = 0
    loss: float = 0
    up_mbit: float = 0
    down_mbit: float = 0
    # A packet that would wait longer for the rate is dropped.
    buffer_ms: float = 100


CLEAR = Shape()
CUT = Shape(loss=1)


def path(
    round_trip_ms: float = 0, loss: float = 0, up_mbit: float = 0, buffer_ms: float = 100
) -> Shape:
    """The shape of two lines that together have this round trip, and this loss each way."""
    return Shape(round_trip_ms / 4, 0, 1 - (1 - loss) ** 0.5, up_mbit, 0, buffer_ms)


class Traffic(NamedTuple):
    """The totals of a box. Bytes include the headers of IP."""

    sent_bytes: int
    sent_packets: int
    received_bytes: int
    received_packets: int
    # The packets that a full buffer has dropped.
    overflows: int


class Line:
    """Gives `box` the device `eth0` with an IPv4 address, and a default route to `internet`."""

    def __init__(self, box: Box, internet: Box, address: str, seed: int) -> None:
        own_seed = zlib.crc32(f"{seed} {box.name}".encode())
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [compiled("line"), str(own_seed), box.name, "eth0", internet.name, box.name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            # Linux shares the processor among sessions, and a line must not wait for the clients.
            start_new_session=True,
        )
        self.shape(CLEAR)
        for end, device in ((box, "eth0"), (internet, box.name)):
            end.ip(
                f"link set dev {device} addrgenmode none txqueuelen 9999", f"link set {device} up"
            )
        box.take(address)
        box.ip("route add default dev eth0")
        internet.ip(f"route add {address} dev {box.name}")

    def _tell(self, *words: object) -> list[str]:
        assert self._process.stdin and self._process.stdout
        with self._lock:
            print(*words, file=self._process.stdin, flush=True)
            answer: list[str] = self._process.stdout.readline().split()
        if answer[:1] != ["ok"]:
            raise Failed(f"the line does not obey `{words[0]}`")
        return answer[1:]

    def shape(self, shape: Shape) -> None:
        self._tell("shape", *astuple(shape))

    def fill_buffer(self) -> None:
        """Fills the buffer of an uplink that has a rate, as a burst of another program does."""
        self._tell("fill")

    def traffic(self) -> Traffic:
        return Traffic(*map(int, self._tell("count")))
