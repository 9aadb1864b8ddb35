"""Plots the sweep of payload sizes beside Ray, from the JSON of bench-jobs."""

import argparse
import math
from pathlib import Path

from labs.bench.chart import STYLE, SYSTEMS, Report, read, text

WIDTH, HEIGHT = 820, 420
LEFT, RIGHT, TOP, BOTTOM = 70, 660, 50, 340
# The stroke of each system.
LINES = {
    "knhk-1": "stroke: var(--ours)",
    "knhk-3": "stroke: var(--ours); stroke-dasharray: 6 4",
    "ray": "stroke: var(--soft)",
}
SIZE_TICKS = {100: "100 B", 1_000: "1 KB", 10_000: "10 KB", 100_000: "100 KB", 1_000_000: "1 MB"}
TITLE = "Tasks a second by the size of their body and result, on logarithmic axes"


def rates_of(report: Report, system: str) -> dict[int, float]:
    rates = {}
    for row, figure in report.get(system, {}).items():
        if not row.startswith("size-"):
            continue
        if not (rate := figure["median"]):
            raise ValueError(f"the report has no figure of {system} in the row `{row}`")
        rates[int(row.removeprefix("size-"))] = rate

    if len(rates) < 2:
        raise ValueError(f"the report has no sweep of {system}")
    return rates


def scale(value: float, low: float, high: float, start: float, end: float) -> float:
    return start + (end - start) * math.log(value / low) / math.log(high / low)


def draw(report: Report, caption: str) -> str:
    rates = {system: rates_of(report, system) for system in LINES}
    sizes = [size for line in rates.values() for size in line]
    values = [rate for line in rates.values() for rate in line.values()]
    powers = range(math.floor(math.log10(min(values))), math.ceil(math.log10(max(values))) + 1)

    def x_of(size: float) -> float:
        return scale(size, min(sizes), max(sizes), LEFT, RIGHT)

    def y_of(rate: float) -> float:
        return scale(rate, 10 ** powers[0], 10 ** powers[-1], BOTTOM, TOP)

    parts = [text(20, 28, TITLE, "title")]
    for power in powers:
        y = y_of(10**power)
        parts.append(f'<path d="M{LEFT} {y:.1f}H{RIGHT}" style="stroke: var(--other)"/>')
        parts.append(text(14, y + 4, f"{10**power:,}", "note"))
    for size, label in SIZE_TICKS.items():
        parts.append(text(x_of(size) - 16, BOTTOM + 20, label, "note"))

    # The labels follow the order of the ends of their lines, and keep a distance.
    label_y = 0.0
    for system in sorted(LINES, key=lambda it: -rates[it][max(rates[it])]):
        points = [(x_of(size), y_of(rate)) for size, rate in rates[system].items()]
        path = "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
        parts.append(f'<path d="M{path}" style="fill: none; stroke-width: 2.5; {LINES[system]}"/>')
        label_y = max(points[-1][1] + 4, label_y + 16)
        parts.append(text(RIGHT + 10, label_y, SYSTEMS[system]))

    parts.append(text(20, HEIGHT - 34, "knhk-mesh syncs each task to disk. Ray does not.", "note"))
    parts.append(text(20, HEIGHT - 16, caption, "note"))
    size_attributes = f'width="{WIDTH}" height="{HEIGHT}"'
    view_box = f'viewBox="0 0 {WIDTH} {HEIGHT}"'
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size_attributes} {view_box}>',
        f"<title>{TITLE}</title>",
        STYLE,
        f'<rect {size_attributes} rx="10" class="paper"/>',
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="labs.bench.sweep_plot", description=__doc__)
    parser.add_argument("svg", type=Path, help="the file to write")
    parser.add_argument("json", help="the output of bench-jobs with `-o json`")
    parser.add_argument("caption", help="a line that names its release and machine")
    args = parser.parse_args()

    try:
        args.svg.write_text(draw(read(args.json), args.caption), "utf-8")
    except (OSError, ValueError) as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
