"""`make coverage` counts only shipped lines, and requires 95 % of each library."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from .checkout import ROOT

INLINE_TESTS = "#[cfg(test)]\nmod tests {\n    fn unused() {}\n}\n"


def report(**missed_of_100):
    """Returns the exit code, the table and the missed lines. No test module's line has run."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        lcov = []
        for crate, missed in missed_of_100.items():
            source = folder / "crates" / crate / "src/lib.rs"
            source.parent.mkdir(parents=True)
            source.write_text("shipped();\n" * 100 + INLINE_TESTS)
            lcov.append(f"SF:{source}")
            lcov += [f"DA:{line},{int(line > missed)}" for line in range(1, 101)]
            lcov += ["DA:103,0", "end_of_record"]

        command = ["awk", "-v", f"missed={folder}/missed.txt", "-f", ROOT / ".ci/coverage.awk"]
        done = subprocess.run(command, input="\n".join(lcov), capture_output=True, text=True)
        return done.returncode, done.stdout, (folder / "missed.txt").read_text().split()


class Coverage(unittest.TestCase):
    def test_a_library_passes_with_95_percent_and_the_command_with_less(self):
        code, table, _ = report(node=5, cli=30)
        self.assertEqual(code, 0)
        self.assertRegex(table, r"node +95\.00 % +95 of +100 lines\n")

    def test_one_library_below_95_percent_fails_and_its_lines_are_listed(self):
        code, table, missed = report(core=0, leaders=6)
        self.assertEqual(code, 1)
        failed = [row.split()[0] for row in table.splitlines() if "FAILED" in row]
        self.assertEqual(failed, ["leaders"])
        self.assertEqual(missed, [f"crates/leaders/src/lib.rs:{line}" for line in range(1, 7)])

    def test_an_empty_profile_fails(self):
        code, table, _ = report()
        self.assertEqual(code, 1)
        self.assertIn("no line of any crate", table)
