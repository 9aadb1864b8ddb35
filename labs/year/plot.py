"""Draws each cost by month, as an SVG for light and dark pages."""

from ..bench.overload_plot import STYLE, text
from .days import Costs

TITLES = {
    "memory_mb": "memory, MB",
    "disk_mb": "disk, MB",
    "start_ms": "a start, CPU ms",
    "join_ms": "a join, CPU ms",
    "request_ms": "a request, CPU ms",
}
PANEL, HEIGHT = 170, 210
LEFT, RIGHT, TOP, BOTTOM = 42, 158, 40, 165


def panel(title: str, values: list[float]) -> list[str]:
    most = max(values)
    parts = [text(LEFT, 22, title, "start"), text((LEFT + RIGHT) / 2, HEIGHT - 10, "month")]
    for value, y in [(0, BOTTOM), (most, TOP)]:
        parts.append(f'<path class="grid" d="M{LEFT} {y}H{RIGHT}"/>')
        parts.append(text(LEFT - 5, y + 4, f"{value:.3g}", "end"))

    points = []
    for month, value in enumerate(values, 1):
        x = LEFT + (RIGHT - LEFT) * month / len(values)
        points.append(f"{x:.0f} {BOTTOM - (BOTTOM - TOP) * value / most:.0f}")
        if month % 3 == 0:
            parts.append(text(x, BOTTOM + 17, str(month)))
    return [*parts, f'<path class="writes" d="M{"L".join(points)}"/>']


def draw(months: list[Costs]) -> str:
    width = PANEL * len(TITLES)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" '
        'font-family="sans-serif" font-size="12"><title>The costs of a node, by month</title>',
        STYLE,
        f'<rect width="{width}" height="{HEIGHT}"/>',
    ]
    for number, (cost, title) in enumerate(TITLES.items()):
        parts.append(f'<g transform="translate({number * PANEL})">')
        parts += [*panel(title, [month[cost] for month in months]), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
