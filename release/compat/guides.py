"""Runs the shell commands in the manual of a release with today's binary.

The tests in crates/cli/tests that follow today's manual do that, if KNHK_TEST_REPOSITORY names a
folder with the released pages.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from .breaks import ROOT, Breaks, Patch, unlisted, unneeded, without
from .programs import copy, empty_tree, has_same_programs

CHECK = "compat-guides"
CARGO_TEST = ["test", "--locked", "--workspace", "--test", "cli_tests", "--"]

CONFIGURATIONS = "deploy/*.yaml"
OPERATIONS = ["docs/OPERATIONS.md", "docs/TROUBLESHOOTING.md", CONFIGURATIONS]
# The tests that follow the manual, and the files whose programs they run.
TESTS = {
    "docs::the_two_nodes_of_the_readme_exchange_a_key_and_the_examples_work_against_them": [
        "docs/MACHINES.md",
        "docs/reference/cli.md",
    ],
    "docs::the_examples_of_http_work_with_curl": ["docs/MACHINES.md", "docs/reference/http.md"],
    "docs::the_examples_of_admission_work": ["docs/reference/members.md"],
    "docs::a_node_is_restored_from_its_backup": ["docs/MACHINES.md", "docs/BACKUPS.md"],
    "docs::the_commands_of_the_configuration_work": [
        "docs/reference/configuration.md",
        CONFIGURATIONS,
    ],
    "docs::a_mesh_grows_to_three_regions_and_to_a_hierarchy_and_loses_nothing": [
        "docs/reference/topologies.md"
    ],
    "files::the_examples_of_files_work": ["docs/SHARING.md"],
    "fleet::three_lasting_nodes_and_a_worker_start_at_once_as_the_guide_says": ["docs/FLEETS.md"],
    "operations::an_operator_builds_upgrades_recovers_and_examines_three_regions": OPERATIONS,
    "operations::an_operator_examines_three_regions_with_curl": OPERATIONS,
    "operations::prometheus_scrapes_dev_and_notices_a_partition": [
        "docs/OBSERVABILITY.md",
        "deploy/prometheus/*.yml",
    ],
    "recovery_guide::an_admin_recovers_the_queues_and_adds_a_new_cloud_machine": [
        "docs/RECOVERY.md"
    ],
    "removal::a_colleague_who_leaves_reads_nothing_new_and_cannot_join_while_the_work_stays": [
        "docs/TRUST.md"
    ],
    "removal::a_stolen_laptop_reads_nothing_new_and_cannot_join": ["docs/TRUST.md"],
    "s3::the_commands_of_the_manual_bring_a_node_back_and_upload_nothing_readable": [
        "docs/BACKUPS.md"
    ],
    "tasks::the_examples_of_the_guide_print_what_they_say": ["docs/TASKS.md"],
    "trust::the_guide_admits_limits_and_undoes_and_the_log_names_each_step": ["docs/TRUST.md"],
}


def lay_out(source: Path, patches: list[Patch]) -> Path:
    tree = empty_tree(CHECK)
    copy(source, ["deploy", "docs"], tree)
    for patch in patches:
        patch.apply(tree)
    return tree


def files_of(test: str, tree: Path) -> list[Path]:
    """The files whose programs a test runs, relative to `tree`."""
    found = []
    for pattern in TESTS[test]:
        files = [file.relative_to(tree) for file in tree.glob(pattern)]
        if not files:
            sys.exit(f"{CHECK}: FAILED: the release has no file {pattern}")
        found += files
    return found


def is_unchanged(test: str, tree: Path) -> bool:
    return all(has_same_programs(tree / file, ROOT / file) for file in files_of(test, tree))


def require_tests() -> None:
    """cargo succeeds if a name matches no test."""
    command = [os.environ.get("CARGO", "cargo"), *CARGO_TEST, "--list"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    for test in TESTS:
        if f"{test}: test" not in listed:
            sys.exit(f"{CHECK}: FAILED: there is no test {test}; correct release/compat/guides.py")


def passes(tests: list[str], tree: Path, *, is_quiet: bool = False) -> bool:
    # Without a name, all tests would run.
    if not tests:
        return True

    command = [os.environ.get("CARGO", "cargo"), *CARGO_TEST, "--include-ignored", "--exact"]
    variables = os.environ | {"KNHK_TEST_REPOSITORY": str(tree)}
    done = subprocess.run([*command, *tests], cwd=ROOT, env=variables, capture_output=is_quiet)
    return done.returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m release.compat.guides", description=__doc__)
    parser.add_argument("source", type=Path, help="the source of the release")
    source = parser.parse_args().source
    patches = Breaks.read().patches(CHECK)
    require_tests()

    tree = lay_out(source, patches)
    changed = [test for test in TESTS if not is_unchanged(test, tree)]
    if not passes(changed, tree):
        sys.exit(unlisted(CHECK))

    for patch in patches:
        tree = lay_out(source, without(patches, patch))
        readers = [test for test in TESTS if Path(patch.file) in files_of(test, tree)]
        if passes(readers, tree, is_quiet=True):
            sys.exit(unneeded(CHECK, patch))

    same = len(TESTS) - len(changed)
    print(f"{CHECK}: {len(changed)} tests have passed; {same} have the same programs today")


if __name__ == "__main__":
    main()
