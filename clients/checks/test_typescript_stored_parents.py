"""Today's worker resumes the parents that the TypeScript client of a release has left waiting."""

import shutil
import subprocess
import sys

import pytest
from conftest import ROOT
from test_python_stored_parents import RELEASED, RELEASES, assert_parents_resume, start_stored_node

PACKAGE = ROOT / "clients/typescript"


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    """The worker's file, beside a build of today's client."""
    project = tmp_path_factory.mktemp("project")
    client = project / "node_modules/knhk-mesh"
    client.mkdir(parents=True)
    shutil.copy(PACKAGE / "package.json", client)
    (client / "node_modules").symlink_to(PACKAGE / "node_modules")

    tsc = [PACKAGE / "node_modules/.bin/tsc", "--noCheck", "--declaration", "false"]
    subprocess.run([*tsc, "-p", PACKAGE, "--outDir", client / "dist"], check=True)
    return shutil.copy(RELEASED / "parents/worker.mjs", project)


@pytest.mark.skipif(sys.platform != "linux", reason="only there can the clock be shifted")
@pytest.mark.parametrize("source", ["voter", "learner", "backup"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_parent_runs_no_subtask_again_and_adds_none_twice(
    machine, worker, release, source
):
    env = start_stored_node(machine, release, source)
    assert_parents_resume(machine, "typescript", ["node", worker], env)
