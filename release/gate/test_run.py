"""Which checks .ci/run starts, and what it reports. Only the commands of the checks are mocks."""

import re
import shutil
import sys
import tempfile
import unittest

from .checkout import Checkout

PREPARATIONS = {"install", "binary", "test-build", "released-binary"}
RUST_TESTS = {"test", "explore", "tools", "namespaces", "compat-guides", "compat-upgrade"}
CORE = "crates/core/src/lib.rs"
PYTHON_TEST = "clients/checks/test_python_talk.py"
CHECK = """
echo "$1" >>"$CALLS"
echo "test result: ok. 1 passed"
if [ "$1" = "$IN" ]; then eval "$DO"; fi
"""


class Gate(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.checkout = Checkout(folder.name)
        self.checkout.variables["PYTHON"] = sys.executable
        self.checkout.script(".ci/check", CHECK)
        self.checkout.script(".ci/install", "")
        self.checkout.script("../bin/make", "")
        for name in (CORE, PYTHON_TEST):
            self.checkout.write(name, "first")

    def gate(self, *arguments, status=0, **variables):
        """Returns the checks that have run, without the preparations."""
        done = self.checkout.run(".ci/run", *arguments, **variables)
        self.output = done.stdout
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return set(self.checkout.calls()) - PREPARATIONS

    def test_a_python_test_repeats_no_rust_test_and_core_repeats_all_that_use_it(self):
        everything = self.gate()
        self.assertLess(RUST_TESTS, everything)
        order = self.checkout.calls()
        self.assertLess(order.index("python-lint"), order.index("binary"))
        self.assertLess(order.index("test"), order.index("python"))

        self.checkout.write(PYTHON_TEST, "second")
        repeated = self.gate()
        self.assertLess({"python", "python-lint", "compat-new-python"}, repeated)
        self.assertEqual(repeated & (RUST_TESTS | {"lint", "compat-rust"}), set())
        self.assertRegex(self.output, r"cached +test +has passed")

        self.checkout.write(CORE, "second")
        self.assertEqual(self.gate(), everything - {"compat-breaks", "compat-excerpts"})

    def test_the_list_of_breaks_repeats_all_its_readers_and_the_changelog_only_one(self):
        readers = {"test", "compat-breaks", "compat-rust", "compat-guides", "compat-new-python"}
        self.gate(*readers)
        self.checkout.write("release/breaks.toml", "")
        self.assertEqual(self.gate(*readers), readers)
        self.checkout.write("CHANGELOG.md", "")
        self.assertEqual(self.gate(*readers), {"compat-breaks"})

    def test_only_ci_and_the_option_again_repeat_a_check_with_the_same_inputs(self):
        self.gate("test")
        self.checkout.run("git", "add", CORE).check_returncode()
        self.assertEqual(self.gate("test"), set())
        self.assertEqual(self.gate("test", CI="true"), {"test"})
        self.assertEqual(self.gate("--again", "test"), {"test"})

    def test_each_kind_of_input_repeats_the_rust_tests(self):
        checkout = self.checkout
        changes = {
            "a guide": lambda: checkout.write("docs/TASKS.md", ""),
            "an unknown file": lambda: checkout.write("new folder/file", ""),
            "a quoted file": lambda: checkout.write("clients/python/src/knhk_mesh/sync.py", ""),
            "a forbidden word": lambda: checkout.write(PYTHON_TEST, "# TO" + "DO"),
            "a mode": lambda: (checkout.root / CORE).chmod(0o755),
            "a deletion": (checkout.root / CORE).unlink,
            "the compiler": lambda: checkout.script("../bin/rustc", "echo newer"),
            "a variable": lambda: checkout.variables.update(KNHK_TEST_LARGE="1"),
        }
        self.gate("test")
        for name, change in changes.items():
            change()
            self.assertEqual(self.gate("test"), {"test"}, name)

    def test_a_failure_starts_no_further_check_and_the_next_run_resumes(self):
        checks = ["book", "test", "python"]
        self.assertEqual(self.gate(*checks, IN="test", DO="exit 1", status=1), {"book", "test"})
        self.assertRegex(self.output, "open +python")
        self.assertEqual(self.gate(*checks), {"test", "python"})

        self.assertEqual(self.gate(*checks, IN="test", DO="exit 1", CI="1", status=1), set(checks))
        self.assertEqual(self.gate(*checks), {"test"})

    def test_a_skip_is_no_pass(self):
        self.gate("agents", IN="agents", DO="exit 77")
        self.gate("test", IN="test", DO="echo 'skipped: no curl'", status=1)
        self.assertEqual(self.gate("agents", "test"), {"agents", "test"})

    def test_a_pass_counts_for_neither_version_of_a_file_that_is_edited_during_the_run(self):
        for during, afterwards in [("edited", "first"), ("edited", "edited"), ("first", "first")]:
            self.checkout.write(CORE, "first")
            edit = f"printf {during} >{CORE}"
            self.gate("--again", "binary", "demo", IN="binary", DO=edit, status=1)
            self.checkout.write(CORE, afterwards)
            self.assertEqual(self.gate("demo"), {"demo"})

    def test_the_cpu_time_includes_detached_processes(self):
        self.checkout.write("spin.py", "import time\nwhile time.process_time() < 1: pass")
        detach = 'pid=$(setsid "$PYTHON" spin.py >/dev/null & echo $!)'
        self.gate("demo", IN="demo", DO=f"{detach}; tail --pid=$pid -f /dev/null")
        self.assertRegex(self.output, r"passed +demo +[1-9]\d* CPU s")

    def test_a_release_check_has_a_new_seed_and_resumes_with_a_given_one(self):
        first = self.gate("--release")
        self.assertLess({"test-large", "http-long", "features", "peers"}, first)
        self.assertEqual(self.gate("--release"), first)
        seed = re.search(r"SEED=(\d+)", self.output)[1]
        # The newest dependencies change without a commit, so `outside` is never cached.
        self.assertEqual(self.gate("--release", RELEASE_SEED=seed), {"outside"})

    def test_a_release_check_runs_the_faults_last_and_again_when_their_lab_changes(self):
        self.gate("--release", RELEASE_SEED="7")
        self.assertEqual(self.checkout.calls()[-1], "faults")

        self.checkout.write("labs/faults/run.py", "changed")
        self.assertEqual(self.gate("faults", "explore-long", RELEASE_SEED="7"), {"faults"})

    def test_a_fresh_checkout_gets_the_dependencies_and_no_crate_of_the_workspace(self):
        for package in ("tokio", "knhk-mesh", "knhk-mesh-cli"):
            self.checkout.write(f"target/debug/build/{package}/1/out/library.rlib", "")
        self.gate("test-build")

        shutil.rmtree(self.checkout.root / "target")
        self.gate("book")
        restored = (self.checkout.root / "target/debug/build").iterdir()
        self.assertEqual([file.name for file in restored], ["tokio"])
