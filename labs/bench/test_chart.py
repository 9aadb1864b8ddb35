"""The chart shows what a comparison reports."""

import math
import unittest
from xml.etree import ElementTree

from labs.bench.chart import BAR_WIDTH, PANELS, draw, find
from labs.bench.comparison import Comparison, Figure


def report(runs):
    results = Comparison({}, [])
    for system, values in runs.items():
        for number, value in enumerate(values):
            results.add(number, system, dict.fromkeys(PANELS, Figure(value)))
    return results.as_json()["value"]


class ChartTest(unittest.TestCase):
    def test_bars_are_medians_on_a_scale_from_zero(self):
        runs = {"knhk-1": [900, 2000, 4000], "ray": [1000], "celery": [math.inf]}
        svg = ElementTree.fromstring(draw([report(runs)], ["<A & B>"]))

        widths = [float(bar.get("width")) for bar in svg.findall("{*}rect")[1:4]]
        self.assertEqual(widths, [BAR_WIDTH / 2, BAR_WIDTH / 4, 0])
        self.assertLessEqual({"2,000", "1,000", "timeout", "[1] <A & B>"}, set(svg.itertext()))

    def test_nats_is_shown_with_its_best_run_that_does_the_same_work(self):
        reports = [report({"knhk": [5], "nats": [2], "nats-sync": [3]})]
        rows = ["messages", "publish", "claims-64"]
        self.assertEqual([find(reports, row)[1]["nats"]["median"] for row in rows], [3, 2, 2])

    def test_systems_of_different_runs_are_not_compared(self):
        with self.assertRaisesRegex(ValueError, "no report compares two systems"):
            draw([report({"knhk-1": [1]}), report({"ray": [2]})], ["a", "b"])
