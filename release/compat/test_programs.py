"""Which released programs are found, and which of them are left to today's tests."""

import tempfile
import unittest
from pathlib import Path

from .clients import is_unchanged
from .rust import programs_in

PAGE = "Prose.\n\n```python\nprint(1)\n```\n\n| slow | `knhk-mesh status` |\n"
FILES = {
    "clients/checks/test_a.py": "import os\nfrom test_b import helper\n",
    "clients/checks/test_b.py": "import tools\n",
    "clients/checks/test_c.py": 'run(ROOT / "docs/A.md", PACKAGE / "examples/a.py")\n',
    "clients/checks/tools.py": "",
    "clients/checks/conftest.py": "",
    "clients/python/examples/a.py": "",
    "clients/typescript/test/a.test.js": 'import {\n    scenario,\n} from "./fixtures.js";\n',
    "clients/typescript/test/fixtures.js": "",
    "docs/A.md": PAGE,
}


def runs_after(test, changed, change):
    with tempfile.TemporaryDirectory() as released, tempfile.TemporaryDirectory() as today:
        for name, text in FILES.items():
            for file in (Path(released, name), Path(today, name)):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(text)
        change(next(Path(today).rglob(changed)))
        return not is_unchanged(test, Path(released), Path(today))


def write(text):
    return lambda file: file.write_text(text)


class Selection(unittest.TestCase):
    def test_a_test_runs_if_a_file_that_it_loads_is_edited_or_gone(self):
        for change in (write("import knhk_mesh"), Path.unlink):
            for name in ("test_a.py", "test_b.py", "tools.py", "conftest.py"):
                self.assertTrue(runs_after("test_a.py", name, change), name)
            self.assertTrue(runs_after("a.test.js", "fixtures.js", change))
            self.assertTrue(runs_after("test_c.py", "a.py", change))

    def test_only_a_conftest_that_does_not_use_the_client_may_differ(self):
        self.assertFalse(runs_after("test_a.py", "conftest.py", write("PATIENCE = 1")))
        self.assertTrue(runs_after("test_a.py", "tools.py", write("PATIENCE = 1")))

    def test_a_change_of_another_test_does_not_make_it_run(self):
        self.assertFalse(runs_after("test_b.py", "test_a.py", write("import knhk_mesh")))

    def test_only_the_prose_of_a_page_may_differ(self):
        for old, runs in [("Prose", False), ("print", True), ("status", True)]:
            self.assertEqual(runs_after("test_c.py", "A.md", write(PAGE.replace(old, "x"))), runs)


class Rust(unittest.TestCase):
    def test_a_front_page_has_programs_with_hidden_lines(self):
        page = "```text\na\n```\n\n```no_run\n# fn main() {\n#[cfg(unix)]\nb();\n# }\n```\n"
        source = (
            "".join(f"//! {line}\n" for line in page.splitlines()) + "/// ```\n/// c\n/// ```\n"
        )
        programs = programs_in("crates/mesh/src/lib.rs", source)
        self.assertEqual(programs, ["fn main() {\n#[cfg(unix)]\nb();\n}\n"])

    def test_the_statements_of_a_page_get_a_function(self):
        [program] = programs_in("docs/A.md", PAGE + "```rust\nmesh.close().await;\n```\n")
        self.assertRegex(program, r"async fn .*\{\nmesh.close")
