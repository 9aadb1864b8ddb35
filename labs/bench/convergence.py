"""Simulates one update in meshes of 10 to 1,000,000 nodes, and draws its time as an SVG plot.

python3 -m labs.bench.convergence BINARY FILE [--max NODES]
"""

import argparse
import json
import math
import subprocess
from dataclasses import dataclass
from pathlib import Path

SIZES = [10**exponent for exponent in range(1, 7)]
# The time in milliseconds that an update may take, by the number of nodes.
TARGETS = {10: 100, 1_000: 1_000, 100_000: 10_000, 1_000_000: 30_000}
WIDTH, HEIGHT = 720, 400
LEFT, RIGHT, TOP, BOTTOM = 70, 670, 40, 340
# The vertical axis is logarithmic, from 1 ms to 100 s.
TIME_LABELS = ["1 ms", "10 ms", "100 ms", "1 s", "10 s", "100 s"]
STYLE = """<style>
svg { --paper: #fff; --ink: #333; --grid: #ddd; --target: #666; --rounds: #b45309; --tree: #1d4ed8 }
@media (prefers-color-scheme: dark) {
  svg { --paper: #161b22; --ink: #e6edf3; --grid: #30363d }
  svg { --target: #a5afba; --rounds: #f0a44b; --tree: #79a8ff }
}
</style>"""


@dataclass(frozen=True)
class Series:
    """One line of the plot, and the flags of `sim` that measure it."""

    label: str
    # The name of a variable of STYLE.
    colour: str
    flags: tuple[str, ...]
    max_nodes: int


SERIES = [
    Series(
        "gossip rounds alone, a silent third, 10 % loss",
        "rounds",
        ("--lanes", "repair", "--silent", "0.33", "--loss", "0.1"),
        100_000,
    ),
    Series("the default delivery, no faults", "tree", (), 1_000_000),
]


def measure(binary: str, series: Series, nodes: int) -> int:
    """Returns the virtual milliseconds until the last honest node has an update."""
    command = [binary, "sim", "--agents", str(nodes), "--seed", "7", *series.flags, "-o", "json"]
    report = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    took = int(report["sim_ms"])
    memory = report["rss_bytes"] / 2**20
    cost = f"{report['cpu_s']:.0f} s of CPU, {memory:,.0f} MiB"
    print(f"{series.label}: {nodes:,} nodes in {took:,} ms ({cost})", flush=True)
    return took


def x_of(nodes: int) -> float:
    """The horizontal position of a size."""
    return LEFT + (RIGHT - LEFT) * (math.log10(nodes) - 1) / (len(SIZES) - 1)


def y_of(ms: int) -> float:
    """The vertical position of a time."""
    return BOTTOM - (BOTTOM - TOP) * math.log10(max(ms, 1)) / (len(TIME_LABELS) - 1)


def text(x: float, y: float, words: str, anchor: str = "middle", colour: str = "ink") -> str:
    """An SVG text element."""
    style = f"fill: var(--{colour}); text-anchor: {anchor}"
    return f'<text x="{x:.0f}" y="{y:.0f}" style="{style}">{words}</text>'


def axes() -> list[str]:
    """The grid with its labels."""
    parts = [
        text(LEFT, 22, "Virtual time until the last node has an update", "start"),
        text((LEFT + RIGHT) / 2, HEIGHT - 14, "simulated nodes"),
    ]
    for exponent, label in enumerate(TIME_LABELS):
        y = y_of(10**exponent)
        parts.append(f'<path d="M{LEFT} {y:.0f}H{RIGHT}" style="stroke: var(--grid)"/>')
        parts.append(text(LEFT - 18, y + 4, label, "end"))
    return parts + [text(x_of(nodes), BOTTOM + 22, f"{nodes:,}") for nodes in SIZES]


def line(times: dict[int, int], label: str, colour: str, is_target: bool = False) -> list[str]:
    """A line with its label and the time at each point. The times of the target stand above it,
    and all others below, so that no line crosses them where two are close."""
    points = " ".join(f"{x_of(nodes):.0f},{y_of(ms):.0f}" for nodes, ms in times.items())
    style = f"fill: none; stroke: var(--{colour}); stroke-width: 2"
    parts = [f'<polyline points="{points}" style="{style}"/>']
    for nodes, ms in times.items():
        x, y = x_of(nodes), y_of(ms)
        parts.append(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" style="fill: var(--{colour})"/>')
        # The first point of the target lies below that of the rounds.
        is_above = is_target != (nodes == SIZES[0])
        parts.append(text(x, y - 12 if is_above else y + 18, f"{ms:,} ms", colour=colour))
    return [*parts, text(RIGHT, y_of(times[max(times)]) + 46, label, "end", colour)]


def draw(measured: dict[Series, dict[int, int]]) -> str:
    """The plot of the milliseconds of each series, by the number of nodes."""
    parts = axes() + line(TARGETS, "target", "target", is_target=True)
    for series, times in measured.items():
        parts += line(times, series.label, series.colour)
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        'font-family="sans-serif" font-size="12">'
    )
    background = f'<rect width="{WIDTH}" height="{HEIGHT}" style="fill: var(--paper)"/>'
    return "\n".join([head, STYLE, background, *parts, "</svg>\n"])


def main() -> None:
    """Measures all series, and writes the plot."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("file", type=Path)
    parser.add_argument("--max", type=int, choices=SIZES, default=SIZES[-1])
    args = parser.parse_args()

    measured = {}
    for series in SERIES:
        sizes = [nodes for nodes in SIZES if nodes <= min(args.max, series.max_nodes)]
        measured[series] = {nodes: measure(args.binary, series, nodes) for nodes in sizes}
    args.file.write_text(draw(measured), encoding="utf-8")


if __name__ == "__main__":
    main()
