"""Today's worker resumes the parents that a release, or another language, has left waiting."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import PATIENCE, ROOT
from test_python_functions import mesh as mesh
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


RESUMES = """
import { connect } from "knhk-mesh";

const mesh = await connect();
const record = { a: [1, null, 1e-7, 1e21], b: new Date(0) };
const items = ["é", record, 2n ** 70n, "é", Buffer.from([255])];
const parent = async ({ subtasks }) => [
    ...(await subtasks("parts", items)),
    ...(await subtasks("parts", items, { batch: "second" })),
];
await mesh.work(["q", "parts"], (task) => (task.queue === "q" ? parent(task) : "TypeScript"), {
    untilEmpty: true,
});
await mesh.close();
"""


def test_a_typescript_worker_resumes_a_parent_that_python_has_begun(ada, mesh, worker):
    record = {"b": "1970-01-01T00:00:00.000Z", "a": [1.0, None, 1e-7, 1e21]}
    root = mesh.submit("q", "")
    with mesh.take("q") as task:
        task.subtasks("parts", ["é", record, 2**70, "é", b"\xff"])
    mesh.work("parts", lambda _: "Python", until_empty=True)

    script = Path(worker).with_name("resumes.mjs")
    script.write_text(RESUMES)
    subprocess.run(["node", script], env=ada.env, check=True, timeout=PATIENCE)
    assert root.result() == ["Python"] * 5 + ["TypeScript"] * 5
