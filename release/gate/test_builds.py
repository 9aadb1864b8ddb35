"""The demo and a single test build no more than they need."""

import os
import subprocess
import tempfile
import unittest

from .checkout import ROOT, Checkout


def output_of(*command, **variables):
    env = os.environ | variables
    return subprocess.check_output(command, cwd=ROOT, env=env, text=True).splitlines()


class Builds(unittest.TestCase):
    def test_the_demo_uses_the_installed_binary_until_a_source_changes(self):
        with tempfile.TemporaryDirectory() as folder:
            checkout = Checkout(folder)
            checkout.script("../bin/cargo", 'echo "$1" >>"$CALLS"')
            checkout.script("demo/run", 'echo "$1" >>"$CALLS"')
            checkout.write("deploy/grafana/dashboard.json", "")
            checkout.write("deploy/registry/signals.yaml", "")
            source = checkout.write("crates/core/src/lib.rs", "")

            def demo(**variables):
                checkout.run("make", "demo", **variables).check_returncode()
                return checkout.calls()

            self.assertEqual(demo(), ["build", "target/debug/knhk-mesh"])
            installed = checkout.script("target/release/knhk-mesh", "")
            self.assertEqual(demo(), ["target/release/knhk-mesh"])
            self.assertEqual(demo(KNHK_MESH_BIN="other"), ["other"])

            later = installed.stat().st_mtime + 1
            os.utime(source, (later, later))
            self.assertEqual(demo(), ["build", "target/debug/knhk-mesh"])

    def test_the_name_of_a_test_selects_its_binary_alone(self):
        cases = {
            "a_minority_says": "--test cli_tests",
            "documented_tests::the_tests_that": "--test core_tests",
            "neighbouring_ids_form_one_range": "-p knhk-mesh-table --lib",
            "every_help_text": "--bin knhk-mesh",
        }
        for name, target in cases.items():
            [selected] = output_of(".ci/test-targets", "", name, "--ignored")
            self.assertIn(target, selected)
        self.assertEqual(output_of(".ci/test-targets", "net", "a_minority_says"), [])

    def test_the_wrapper_lowers_the_level_only_for_tests_of_the_profile_dev(self):
        cases = [
            ("mesh_tests", "--test -C opt-level=1", "0"),
            ("mesh_tests", "--test -C opt-level=2", "2"),
            ("knhk_mesh", "-C opt-level=1", "1"),
            ("knhk_mesh_core", "--test -C opt-level=1", "1"),
        ]
        for crate, flags, level in cases:
            command = [".cargo/rustc-wrapper", "echo", *flags.split()]
            self.assertEqual(output_of(*command, CARGO_CRATE_NAME=crate)[0][-1], level)
