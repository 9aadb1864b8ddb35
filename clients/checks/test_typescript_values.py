"""Random JSON between Python and TypeScript arrives equal, or is refused."""

import json
import math
import os
import random
import shutil
import subprocess
from contextlib import contextmanager

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from pydantic import BaseModel
from random_values import COUNT, SEED, json_value, released_client, released_source
from test_python_functions import worker
from test_typescript import PACKAGE, run

VALUES = [json_value(random.Random(f"{SEED}-{number}")) for number in range(COUNT)]
WORKER = """
await mesh.work("echo", (task) => task.value, { concurrency: 8, onError() {} });
"""
# It prints whether each value has come back equal, or else the error.
CALLER = """
const values = JSON.parse(fs.readFileSync(process.argv[1], "utf8"));
const outcomes = [];
for await (const got of mesh.map("echo", values, { returnErrors: true })) {
    const isEqual = util.isDeepStrictEqual(got, values[outcomes.length]);
    outcomes.push(got instanceof Error ? got.message : isEqual);
}
console.log(JSON.stringify(outcomes));
"""


def is_json(value):
    try:
        return bool(json.dumps(value, allow_nan=False))
    except ValueError:
        return False


def build(source, folder):
    """The copy gets its own build, because another check may be replacing that of the source."""
    built = shutil.ignore_patterns("node_modules", "dist")
    copy = shutil.copytree(source / "clients/typescript", folder / "client", ignore=built)
    (copy / "node_modules").symlink_to(PACKAGE / "node_modules")
    run(PACKAGE / "node_modules/.bin/tsc", "--noCheck", "--declaration", "false", cwd=copy)
    return copy


@pytest.fixture(scope="module")
def typescript(tmp_path_factory):
    return build(ROOT, tmp_path_factory.mktemp("typescript"))


def command(code):
    start = """
import fs from "node:fs";
import util from "node:util";
import { connect } from "knhk-mesh";
const mesh = await connect();
"""
    return ["node", "--input-type=module", "-e", start + code]


@contextmanager
def serving(machine, package, code=WORKER):
    with subprocess.Popen(command(code), cwd=package, env=os.environ | machine.env) as process:
        try:
            yield
        finally:
            process.terminate()


def from_python(machine, client, values):
    with client.sync.connect(data_dir=machine.data_dir) as mesh:
        return list(mesh.map("echo", values, return_exceptions=True, attempts=1, timeout=PATIENCE))


def from_typescript(machine, package, values):
    (path := machine.home / "values.json").write_text(json.dumps(values))
    return json.loads(run(*command(CALLER), path, cwd=package, env=os.environ | machine.env))


def test_a_typescript_worker_returns_all_json_equal(ada, typescript):
    with serving(ada, typescript):
        for value, got in zip(VALUES, from_python(ada, knhk_mesh, VALUES), strict=True):
            if is_json(value):
                assert got == value
            else:
                assert isinstance(got, knhk_mesh.TaskFailed) and "which JSON lacks" in str(got)


def test_typescript_sees_every_digit_of_an_integer(ada, typescript):
    integers = [it for it in VALUES if type(it) is int]
    code = WORKER.replace("task.value", "[`${task.value}`, `${BigInt(task.value)}`]")
    with serving(ada, typescript, code):
        assert from_python(ada, knhk_mesh, integers) == [[str(it)] * 2 for it in integers]


def test_a_python_worker_returns_all_json_equal_and_nan_fails_alone(ada, typescript):
    values = ["nan", *filter(is_json, VALUES)]
    with worker(ada, "echo", lambda it: float(it) if it == "nan" else it, concurrency=8):
        error, *others = from_typescript(ada, typescript, values)
    assert "has NaN, which JSON lacks" in error
    assert others == [True] * (len(values) - 1)


class Score(BaseModel):
    value: float


class Page(BaseModel):
    image: bytes


def test_typescript_refuses_what_only_an_annotation_would_restore(ada, typescript):
    values = [[Score(value=math.nan)], {"page": Page(image=b"a")}, Score(value=0.5)]
    with serving(ada, typescript):
        nan, image, plain = from_python(ada, knhk_mesh, values)
    assert "`[0].value` has NaN" in str(nan)
    assert "`page.image` has bytes" in str(image)
    assert plain == {"value": 0.5}


def test_a_batch_from_a_client_that_wrote_no_exponents_can_be_resumed(ada, typescript):
    bodies = ["1152921504606847000", f'[-1152921504606847000,1e+300,"{"e+" * 30_000}"]']
    with knhk_mesh.sync.connect(data_dir=ada.data_dir) as mesh:
        tasks = [knhk_mesh.NewTask(it, media_type="application/json") for it in bodies]
        mesh.add_tasks("q", tasks, batch="b")
    code = """
const items = [2 ** 60, [-(2 ** 60), 1e300, "e+".repeat(30_000)], 2 ** 61];
for (const _ of [1, 2])
    for await (const it of mesh.map("q", items, { batch: "b" })) console.log(it);
console.log(await (await mesh.submit("q", 2 ** 60, { id: "b-1" })).result());
console.log(await mesh.submit("q", 2 ** 61, { id: "b-1" }).catch((error) => error.code));
"""
    with worker(ada, "q", lambda it: type(it).__name__):
        printed = run(*command(code), cwd=typescript, env=os.environ | ada.env)
    assert printed.split() == ["int", "list", "float"] * 2 + ["int", "conflict"]


def test_task_run_prints_each_result_as_a_line(ada, typescript):
    (ada.home / "list").write_text('1\n2\n[3]\n"a"\n"b"\n')
    with serving(ada, typescript, WORKER.replace("task.value", "JSON.parse(task.value)")):
        assert ada.run("task", "run", "echo", "--from", "list").stdout == "1\n2\n[3]\na\nb\n"


def test_all_that_the_last_release_delivered_equal_still_arrives(ada, typescript, tmp_path):
    old_python, old_typescript = released_client(), build(released_source(), tmp_path)
    values = list(filter(is_json, VALUES))
    with serving(ada, old_typescript):
        echoed = from_python(ada, old_python, values)
    delivered = [value for value, got in zip(values, echoed, strict=True) if got == value]
    assert COUNT / 2 < len(delivered) == len(values)

    for package in (old_typescript, typescript):
        with serving(ada, package):
            for client in (old_python, knhk_mesh):
                assert from_python(ada, client, delivered) == delivered
            for caller in (old_typescript, typescript):
                assert from_typescript(ada, caller, values) == [True] * len(values)
    with worker(ada, "echo", lambda it: it, concurrency=8):
        assert from_typescript(ada, old_typescript, values) == [True] * len(values)
