"""A released test is left to today's tests only if neither it nor its fixtures have changed."""

import tempfile
import unittest
from pathlib import Path

from .clients import is_unchanged

FILES = {
    "test_a.py": "import os\nfrom test_b import helper\n",
    "test_b.py": "import tools\n",
    "tools.py": "",
    "conftest.py": "",
    "a.test.js": 'import {\n    scenario,\n} from "./fixtures.js";\n',
    "fixtures.js": "",
}


def runs_after(test, changed, change):
    with tempfile.TemporaryDirectory() as released, tempfile.TemporaryDirectory() as today:
        for name, text in FILES.items():
            Path(released, name).write_text(text)
            Path(today, name).write_text(text)
        change(Path(today, changed))
        return not is_unchanged(Path(released, test), Path(today))


def edit(file):
    file.write_text("import knhk_mesh")


class Selection(unittest.TestCase):
    def test_a_test_runs_if_a_file_that_it_loads_is_edited_or_gone(self):
        for change in (edit, Path.unlink):
            for name in ("test_a.py", "test_b.py", "tools.py", "conftest.py"):
                self.assertTrue(runs_after("test_a.py", name, change), name)
            self.assertTrue(runs_after("a.test.js", "fixtures.js", change))

    def test_only_a_conftest_that_does_not_use_the_client_may_differ(self):
        def edit_without_client(file):
            file.write_text("PATIENCE = 1")

        self.assertFalse(runs_after("test_a.py", "conftest.py", edit_without_client))
        self.assertTrue(runs_after("test_a.py", "tools.py", edit_without_client))

    def test_a_change_of_another_test_does_not_make_it_run(self):
        self.assertFalse(runs_after("test_b.py", "test_a.py", edit))
