"""The demo and a single test build no more than they need."""

import json
import os
import subprocess
import tempfile
import unittest

from .checkout import ROOT, Checkout


def output_of(*command, **variables):
    env = os.environ | variables
    return subprocess.check_output(command, cwd=ROOT, env=env, text=True).splitlines()


def units_of(arguments):
    """What cargo would compile for `cargo test`, as (crate, features, whether a test links it)."""
    command = [
        "cargo",
        "test",
        "--locked",
        *arguments.split(),
        "-Zunstable-options",
        "--unit-graph",
    ]
    graph = json.loads(output_of(*command, RUSTC_BOOTSTRAP="1")[0])

    linked, waiting = set(), list(graph["roots"])
    while waiting:
        index = waiting.pop()
        unit = graph["units"][index]
        if index not in linked and unit["target"]["kind"][0] not in ("custom-build", "proc-macro"):
            linked.add(index)
            waiting.extend(dependency["index"] for dependency in unit["dependencies"])

    units = enumerate(graph["units"])
    return {(unit["pkg_id"], tuple(unit["features"]), index in linked) for index, unit in units}


class Builds(unittest.TestCase):
    def test_the_demo_uses_the_installed_binary_until_a_source_changes(self):
        with tempfile.TemporaryDirectory() as folder:
            checkout = Checkout(folder)
            checkout.script("../bin/cargo", 'echo "$3" >>"$CALLS"')
            checkout.script("demo/run", 'echo "$1" >>"$CALLS"')
            checkout.write("deploy/grafana/dashboard.json", "")
            checkout.write("deploy/registry/signals.yaml", "")
            source = checkout.write("crates/core/src/lib.rs", "")

            def demo(**variables):
                checkout.run("make", "demo", **variables).check_returncode()
                return checkout.calls()

            self.assertEqual(demo(), ["--workspace", "target/debug/knhk-mesh"])
            installed = checkout.script("target/release/knhk-mesh", "")
            self.assertEqual(demo(), ["--release", "target/release/knhk-mesh"])
            self.assertEqual(demo(KNHK_MESH_BIN="other"), ["other"])

            later = installed.stat().st_mtime + 1
            os.utime(source, (later, later))
            self.assertEqual(demo(), ["--workspace", "target/debug/knhk-mesh"])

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

    def test_each_binary_alone_reuses_the_dependencies_of_the_whole_build(self):
        # A crate gets other LTO flags if only build scripts use it, so that has to be equal too.
        whole = units_of("--workspace --tests")
        targets = output_of(".ci/test-targets", "", "_")
        self.assertGreater(len(targets), 10)
        for target in targets:
            with self.subTest(target):
                self.assertEqual(units_of(target) - whole, set())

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
