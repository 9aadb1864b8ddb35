"""A comparison outlasts a peer that does not start, and hides no failure of knhk-mesh."""

import io
import unittest
from contextlib import redirect_stderr
from unittest.mock import Mock

from labs.bench.comparison import Figure, attempt
from labs.harness.waiting import Failed

FIGURES = {"set": Figure(1.0)}
FAILURE = Failed("no cluster")


class AttemptTest(unittest.TestCase):
    def test_a_peer_is_started_again_and_that_is_reported(self):
        run = Mock(side_effect=[FAILURE, FAILURE, FIGURES])
        with redirect_stderr(io.StringIO()) as report:
            self.assertEqual(attempt(run, is_peer=True), FIGURES)
        self.assertEqual(report.getvalue(), "no cluster; starting it again\n" * 2)

    def test_a_peer_that_never_starts_fails(self):
        with redirect_stderr(io.StringIO()), self.assertRaises(Failed):
            attempt(Mock(side_effect=FAILURE), is_peer=True)

    def test_a_failure_of_the_mesh_is_not_repeated(self):
        with self.assertRaises(Failed):
            attempt(Mock(side_effect=[FAILURE, FIGURES]), is_peer=False)
