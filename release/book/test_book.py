"""Small manuals with one mistake each, built with the real mdBook."""

import tempfile
import unittest
from pathlib import Path

from .__main__ import build

FILES = {
    "README.md": "# Start\n\n## The `--flag` option\n",
    "run.sh": "true\n",
    "docs/SUMMARY.md": "[Start](../README.md)\n\n- [Job](job.md)\n- [Decisions](adr/README.md)\n",
    "docs/job.md": "# Job\n",
    "docs/adr/README.md": "# Decisions\n\n[One](0001-one.md)\n",
    "docs/adr/0001-one.md": "# One\n",
}


class BookTest(unittest.TestCase):
    def problems(self, changes):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        root = Path(folder.name)
        for name, text in (FILES | changes).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        self.book = root / "book"
        return "\n".join(build(root, self.book))

    def test_links_leave_docs_and_code_stays_as_it_is(self):
        text = "[`a`](../README.md#the---flag-option) [b](../run.sh) `c[0](d)`\n```\ne[0](f)\n```"
        self.assertEqual(self.problems({"docs/job.md": text}), "")

        page = (self.book / "docs/job.html").read_text()
        for part in ['"../index.html#the---flag-option"', '"../run.sh.txt"', "c[0](d)", "e[0](f)"]:
            self.assertIn(part, page)
        self.assertEqual((self.book / "run.sh.txt").read_text(), "true\n")

    def test_each_mistake_is_named(self):
        for name, text, problem in [
            ("docs/job.md", "[a](gone.md)", "no file docs/gone.md"),
            ("docs/job.md", "![a](gone.svg)", "no file docs/gone.svg"),
            ("docs/job.md", "[a]\n\n[a]: gone.md", "gone.html: the book has no such file"),
            ("docs/job.md", "[a](#gone)", "#gone: there is no such heading"),
            ("docs/job.md", "[a](../README.md#gone)", "#gone: there is no such heading"),
            ("docs/job.md", "Give <name> to it.", "<name>"),
            ("docs/reference/new.md", "# New", "new.md: this page is missing from"),
            ("docs/adr/0002-two.md", "# Two", "0002-two.md is not listed"),
        ]:
            with self.subTest(text):
                self.assertIn(problem, self.problems({name: text}))
