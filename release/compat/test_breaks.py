"""The list of breaks refuses what no check would read, and needs each step in the changelog."""

import tempfile
import unittest
from pathlib import Path

from .breaks import Breaks, Patch

ENTRY = '[[break]]\nwhat = "`a` is gone."\nstep = "Replace `a` with `b`."\n'


class List(unittest.TestCase):
    def test_a_step_has_to_be_in_the_newest_section(self):
        step = "Replace `a`\n  with `b`."
        self.assertEqual(Breaks(ENTRY).missing_steps(f"# Log\n## 2\n{step}\n## 1\n"), [])
        missing = Breaks(ENTRY).missing_steps(f"# Log\n## 2\n## 1\n{step}\n")
        self.assertEqual(missing, ["Replace `a` with `b`."])

    def test_an_entry_without_a_step_or_with_an_unknown_key_is_refused(self):
        for text in [
            '[[break]]\nwhat = "a"',
            '[[break]]\nwhat = "a"\nstep = " "',
            ENTRY.replace("[[break]]", "[[breaks]]"),
            ENTRY + "test.compat-python = []",
            ENTRY + "tests = []",
            ENTRY + "tests.compat-rust = []",
            ENTRY + 'interface."flag.json" = []',
        ]:
            with self.subTest(text), self.assertRaises(SystemExit):
                Breaks(text)

    def test_a_check_gets_only_its_own_exemptions(self):
        patch = 'patches.compat-rust = [{ file = "f", old = "a", new = "b" }]\n'
        breaks = Breaks(ENTRY + patch + ENTRY + 'tests.compat-python = ["test_a.py"]')
        self.assertEqual(breaks.patches("compat-rust"), [Patch("f", "a", "b")])
        self.assertEqual(breaks.patches("compat-python"), [])
        self.assertEqual(breaks.tests("compat-python"), ["test_a.py"])

    def test_a_patch_has_to_fit_one_place(self):
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "f")
            file.write_text("a b b")
            for patch in [Patch("f", "b", "x"), Patch("f", "c", "x"), Patch("g", "a", "x")]:
                self.assertRaises(SystemExit, patch.apply, Path(folder))

            Patch("f", "a", "x").apply(Path(folder))
            self.assertEqual(file.read_text(), "x b b")
