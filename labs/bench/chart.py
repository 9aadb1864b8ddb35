"""Draws the chart beside Ray, Celery and NATS from the JSON of bench-jobs and bench-clients."""

import argparse
import json
from html import escape
from pathlib import Path

from labs.bench.comparison import Spread, format_number

# The rows are fixed, so that the chart shows them whichever system is ahead.
PANELS = {
    "noop": "No-op tasks a second",
    "submit": "Tasks submitted a second",
    "megabyte": "Tasks with 1 MB in and out, a second",
    "trip": "Round trip of a task, ms (less is better)",
    "messages": "Messages delivered a second",
    "claims-64": "Claims a second, 64 at once",
    "tasks-64": "Single tasks a second, 64 at once",
    "publish": "Publish to subscriber, ms (less is better)",
}
SYSTEMS = {
    "knhk-1": "knhk-mesh, 1 node",
    "knhk-3": "knhk-mesh, 3 nodes",
    "knhk": "knhk-mesh, 3 nodes",
    "ray": "Ray",
    "celery": "Celery",
    "nats": "NATS, 3 servers",
}
# These rows store nothing, so NATS does the same work with and without its syncs.
UNSTORED = {"messages", "publish"}
LESS_IS_BETTER = {"trip", "publish"}
LEGEND = [
    "From Python. Bars are medians, and a line spans the lowest and the highest run.",
    "knhk-mesh syncs tasks and claims to disk before it answers. The others, as run here, do not.",
    "For messages, NATS ran in two equivalent configurations, and the better one is shown.",
]
STYLE = """<style>
svg { --paper: #fff; --ink: #1f2328; --soft: #59636e; --ours: #8b7ff5; --other: #b6bec8 }
@media (prefers-color-scheme: dark) {
  svg { --paper: #161b22; --ink: #e6edf3; --soft: #a5afba; --ours: #7c6ff0; --other: #59636e }
}
text { font: 13px Helvetica, Arial, sans-serif; fill: var(--ink) }
path { stroke: var(--ink) }
.title { font-weight: bold } .note { font-size: 12px; fill: var(--soft) }
.paper { fill: var(--paper) } .ours { fill: var(--ours) } .other { fill: var(--other) }
</style>"""
WIDTH, MARGIN, LINE, LABEL_WIDTH, BAR_WIDTH = 820, 20, 22, 140, 180

# The figures of one run of a benchmark, by system and row.
Report = dict[str, dict[str, Spread]]


def text(x: float, y: float, words: str, style: str = "label") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}">{escape(words)}</text>'


def better(row: str, one: Spread, other: Spread) -> Spread:
    """The figure with the better median. A run without one has timed out."""
    if one["median"] is None or other["median"] is None:
        return other if one["median"] is None else one
    if row in LESS_IS_BETTER:
        return one if one["median"] <= other["median"] else other
    return one if one["median"] >= other["median"] else other


def find(reports: list[Report], row: str) -> tuple[int, dict[str, Spread]]:
    """Returns the number of a report and its bars. A panel never mixes two reports."""
    for number, report in enumerate(reports, 1):
        bars = {name: report[name][row] for name in SYSTEMS if row in report.get(name, {})}
        if row in UNSTORED and "nats" in bars and row in report.get("nats-sync", {}):
            bars["nats"] = better(row, bars["nats"], report["nats-sync"][row])
        if len(bars) > 1:
            return number, bars
    raise ValueError(f"no report compares two systems in the row `{row}`")


def panel(x: int, y: int, title: str, bars: dict[str, Spread]) -> list[str]:
    """Each panel has its own linear scale, which begins at zero."""
    ends = {name: bar["highest"] or bar["median"] or 0 for name, bar in bars.items()}
    scale = BAR_WIDTH / (max(ends.values()) or 1)
    left = x + LABEL_WIDTH

    parts = [text(x, y, title, "title")]
    for name, bar in bars.items():
        y += LINE
        style = "ours" if name.startswith("knhk") else "other"
        size = f'width="{scale * (bar["median"] or 0):.1f}" height="15"'
        right = left + scale * ends[name]
        parts.append(text(x, y, SYSTEMS[name]))
        parts.append(f'<rect x="{left}" y="{y - 12}" {size} rx="2" class="{style}"/>')
        if bar["lowest"] and bar["highest"]:
            parts.append(f'<path d="M{left + scale * bar["lowest"]:.1f} {y - 4.5}H{right:.1f}"/>')
        parts.append(text(right + 6, y, format_number(bar["median"])))
    return parts


def draw(reports: list[Report], captions: list[str]) -> str:
    parts = []
    top = bottom = 32
    for index, (row, title) in enumerate(PANELS.items()):
        column = index % 2
        if column == 0:
            top = bottom
        number, bars = find(reports, row)
        parts += panel(MARGIN + column * WIDTH // 2, top, f"{title} [{number}]", bars)
        bottom = max(bottom, top + LINE * len(bars) + 38)

    sources = [f"[{number}] {caption}" for number, caption in enumerate(captions, 1)]
    for line in LEGEND + sources:
        parts.append(text(MARGIN, bottom, line, "note"))
        bottom += 18

    size = f'width="{WIDTH}" height="{bottom}"'
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {bottom}">',
        "<title>knhk-mesh beside Ray, Celery and NATS</title>",
        STYLE,
        f'<rect {size} rx="10" class="paper"/>',
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def read(file: str) -> Report:
    try:
        output = json.loads(Path(file).read_text())
        report: Report = output["value"]
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"{file} is not the output of a comparison with `-o json`") from None
    if output.get("failed"):
        raise ValueError(f"{file} lacks runs that have failed; measure again")
    return report


def main() -> None:
    parser = argparse.ArgumentParser(prog="labs.bench.chart", description=__doc__)
    parser.add_argument("svg", type=Path, help="the file to write")
    parser.add_argument(
        "--report",
        nargs=2,
        action="append",
        required=True,
        metavar=("JSON", "CAPTION"),
        help="the output of a comparison, and a line that names its release and machine",
    )
    args = parser.parse_args()

    try:
        reports = [read(file) for file, _ in args.report]
        args.svg.write_text(draw(reports, [caption for _, caption in args.report]), "utf-8")
    except (OSError, ValueError) as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
