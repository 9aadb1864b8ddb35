"""Draws work done against work offered, as an SVG for light and dark pages."""

import math
from typing import Any

# The field `load` of a report of `dev`.
Run = dict[str, Any]

KINDS = ["writes", "messages", "tasks"]
MULTIPLES = [0.25, 0.5, 1, 2, 4]
WIDTH, HEIGHT = 720, 400
LEFT, RIGHT, TOP, BOTTOM = 70, 670, 40, 340
# The lines overlap up to the capacity, so their dashes differ too.
STYLE = """<style>
svg{color:#333} rect{fill:#fff} text,circle{fill:currentColor}
path{fill:none;stroke:currentColor;stroke-width:2} .grid{stroke-width:1;opacity:.2}
.offered{color:#888} .offered path{stroke-width:1} .writes{color:#1d4ed8}
.messages{color:#b45309;stroke-dasharray:8 4} .tasks{color:#047857;stroke-dasharray:2 3}
@media (prefers-color-scheme:dark){svg{color:#ddd} rect{fill:#0d1117}
.writes{color:#60a5fa} .messages{color:#fbbf24} .tasks{color:#34d399}}
</style>"""
TITLE = "Work done during the load, in multiples of the capacity"


def x_of(offered: float) -> float:
    return LEFT + (RIGHT - LEFT) * offered / MULTIPLES[-1]


def y_of(done: float, most: int) -> float:
    return BOTTOM - (BOTTOM - TOP) * done / most


def text(x: float, y: float, words: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{words}</text>'


def axes(most: int) -> list[str]:
    parts = [text(LEFT, 22, TITLE, "start")]
    parts.append(
        text((LEFT + RIGHT) / 2, HEIGHT - 14, "work offered, in multiples of the capacity")
    )
    for halves in range(2 * most + 1):
        y = y_of(halves / 2, most)
        parts.append(f'<path class="grid" d="M{LEFT} {y:.0f}H{RIGHT}"/>')
        parts.append(text(LEFT - 18, y + 4, f"{halves / 2:g}", "end"))
    return parts + [text(x_of(multiple), BOTTOM + 22, f"{multiple:g}") for multiple in MULTIPLES]


def line(name: str, done: dict[float, float], most: int, row: int, label: str) -> list[str]:
    """A line with its row of the legend. That is above the diagonal, where no point can be."""
    points = [(round(x_of(x)), round(y_of(y, most))) for x, y in done.items()]
    path = "L".join(f"{x} {y}" for x, y in points)
    legend = TOP + 12 + 17 * row
    parts = [f'<g class="{name}">', f'<path d="M{path}M{LEFT} {legend}h24"/>']
    if name in KINDS:
        parts += [f'<circle cx="{x}" cy="{y}" r="3"/>' for x, y in points]
    return [*parts, text(LEFT + 30, legend + 4, label, "start"), "</g>"]


def draw(runs: dict[float, Run]) -> str:
    """Takes the runs by their multiple of the capacity, in rising order."""
    done = {}
    for kind in KINDS:
        capacity = max(1, runs[1][kind]["offered"])
        done[kind] = {x: run[kind]["done_during_load"] / capacity for x, run in runs.items()}
    highest = max(max(points.values()) for points in done.values())
    most = min(max(2, math.ceil(highest)), int(MULTIPLES[-1]))

    parts = axes(most) + line("offered", {0: 0, most: most}, most, 0, "all that is offered")
    for row, kind in enumerate(KINDS, 1):
        rate = runs[1][kind]["offered"] / runs[1]["seconds"]
        parts += line(kind, done[kind], most, row, f"{kind} (1 = {rate:,.0f} a second)")
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        f'font-family="sans-serif" font-size="12"><title>{TITLE}</title>'
    )
    background = f'<rect width="{WIDTH}" height="{HEIGHT}"/>'
    return "\n".join([head, STYLE, background, *parts, "</svg>\n"])
