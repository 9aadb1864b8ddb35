"""The Python client with nodes of other releases, which are mocks."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import Incomplete, Lost, MeshError, TaskFailed
from knhk_mesh._release import RELEASE
from knhk_mesh.sync import connect
from mock_node import error, mock_node
from test_python import eventually, fails

MAJOR, MINOR, _ = map(int, RELEASE.split("."))
OLDER = "0.1.6"
COUNTS = {"name": "q", "waiting": 0, "ready": 0, "held": 0, "done": 1, "failed": 0, "cancelled": 0}
TASK = {
    **{"id": "b-1", "number": 1, "state": "done", "after": [], "attempts": 1, "max_attempts": 3},
    **{"limit_ms": 1000, "fence": 1},
    **dict.fromkeys(["body", "body_file", "holder", "left_ms", "result", "result_file", "error"]),
}


@pytest.fixture
def node(machine):
    with mock_node(machine.home) as node:
        yield node


def refusal(node):
    with pytest.raises(MeshError) as caught:
        connect("coder", data_dir=node.data_dir)

    assert caught.value.code == "older_node"
    flag = f"--data-dir {node.data_dir}`"
    assert re.search(f"restart it.*mesh down {flag}.*mesh up --detach {flag}", caught.value.help)
    assert len(node.connections) == 1
    return caught.value


def test_the_client_has_the_release_of_the_workspace():
    version = re.search('^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    assert RELEASE == version, "set RELEASE in _release.py"


def test_a_real_node_tells_its_release_in_the_handshake(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        headers = mesh._mesh._client._connection._socket.headers
    assert headers[b"knhk-mesh-release"] == RELEASE.encode()


@pytest.mark.parametrize("has_header", [True, False])
def test_an_older_node_is_refused_at_once(node, has_header):
    node.release, node.has_header = OLDER, has_header
    refused = refusal(node)
    assert OLDER in refused.message and RELEASE in refused.message
    assert refused.details == {"release": OLDER, "needed": RELEASE}
    assert node.requests == ([] if has_header else ["GET /v1/status"])


def test_the_advice_names_no_folder_for_the_usual_node(machine):
    machine.data_dir.mkdir(parents=True)
    with mock_node(machine.data_dir) as node, mock.patch.dict(os.environ, machine.env, clear=True):
        node.release = OLDER
        with pytest.raises(MeshError, match="`knhk-mesh down`, then `knhk-mesh up --detach`"):
            connect()


def test_a_node_without_a_long_connection_gets_the_same_advice(node):
    node.has_header = node.has_long_connection = False
    assert refusal(node).details == {"release": None, "needed": RELEASE}


def test_a_wrong_path_at_a_current_node_is_not_blamed_on_its_release(node):
    node.has_long_connection = False
    with fails("no_such_path"), connect(data_dir=node.data_dir):
        pass


@pytest.mark.parametrize("has_header", [True, False])
@pytest.mark.parametrize("release", [RELEASE, f"{MAJOR}.{MINOR}.1000", f"{MAJOR + 1}.0.0-rc.1"])
def test_other_nodes_are_accepted_and_checked_once(node, release, has_header):
    node.release, node.has_header = release, has_header
    node.answers["GET /v1/keys"] = []
    with connect(data_dir=node.data_dir) as mesh:
        assert mesh.items() == mesh.items() == []

    # One request for the status asks for the name of the node.
    assert node.requests.count("GET /v1/status") == (1 if has_header else 2)


def test_calls_and_streams_fail_while_the_node_is_back_as_an_older_release(node):
    node.answers |= {"GET /v1/keys": [], "GET /v1/watch": "OPEN"}
    with connect(data_dir=node.data_dir, reconnect="1d") as mesh, mesh.watch() as changes:
        node.restart_as(OLDER)
        with fails("older_node"):
            next(changes)
        with fails("older_node"):
            mesh.items()
        with fails("older_node"):
            mesh.add_task("q", "long" * 20_000)

        node.restart_as(RELEASE)
        assert mesh.items() == []


def test_a_worker_does_not_wait_for_an_older_node(node):
    with ThreadPoolExecutor() as pool, connect(data_dir=node.data_dir) as mesh:
        working = pool.submit(mesh.work, "q", str)
        eventually(lambda: "POST /v1/attempts/q" in node.requests)
        node.restart_as(OLDER)
        assert working.exception(PATIENCE).code == "older_node"


def test_a_supervised_worker_ends_with_the_advice(node, machine):
    node.release = OLDER
    (machine.home / "jobs.py").write_text("def echo(body):\n    return body\n")
    command = [sys.executable, "-m", "knhk_mesh", "work", "q", "jobs:echo", "--data-dir", "."]
    env = machine.env | {"PYTHONPATH": str(ROOT / "clients/python/src")}
    ended = subprocess.run(
        command, cwd=machine.home, env=env, capture_output=True, text=True, timeout=PATIENCE
    )
    assert ended.returncode == 1 and "restart it" in ended.stderr, ended.stderr


def test_a_claim_says_why_it_cannot_be_ended_or_renewed(node, caplog):
    node.answers["POST /v1/claims/c"] = {"fence": 1}
    with connect(data_dir=node.data_dir) as mesh:
        with fails("older_node"), mesh.claim("c", ttl=3_600):
            node.restart_as(OLDER)

        node.restart_as(RELEASE)
        with pytest.raises(Lost), mesh.claim("c", ttl=6) as claim:
            node.restart_as(OLDER)
            eventually(lambda: claim.lost)

    (warning,) = caplog.messages
    assert warning.startswith("the claim c cannot be renewed") and "restart it" in warning


def test_unknown_values_of_enumerations_are_passed_on(node):
    agent = {"address": "a@b", "node": "1", "region": "r", "skills": [], "note": "", "state": "new"}
    claim = {"name": "c", "holder": "a@b", "node": "1", "fence": 1, "left_ms": 1, "state": "new"}
    attempt = {"number": 1, "fence": 1, "worker": "a@b", "started_ms": 1, "end": "new"}
    task = TASK | {"state": "new", "waits_for": "new", "rejected": "new", "history": [attempt]}
    node.answers |= {
        "GET /v1/agents": {"total": 1, "unanswered": 0, "agents": [agent]},
        "GET /v1/claims": [claim],
        "GET /v1/tasks/q/b-1": task,
        "GET /v1/keys": error("new"),
    }

    with connect(data_dir=node.data_dir) as mesh:
        assert mesh.find().agents[0].state == mesh.claims()[0].state == "new"
        found = mesh.task("q", "b-1")
        assert found.state == found.waits_for == found.rejected == found.history[0].end == "new"
        with fails("new"):
            mesh.items()


def test_a_task_in_an_unknown_state_has_no_result(node):
    task = TASK | {"state": "new"}
    node.answers |= {
        "POST /v1/queues/q": [{"id": "b-1", "new": True}],
        "GET /v1/queues/q": COUNTS,
        "POST /v1/results/q": [task],
        "GET /v1/tasks": [task],
        "GET /v1/logs/q/b-1": error("not_found"),
    }

    with connect(data_dir=node.data_dir) as mesh:
        with pytest.raises(TaskFailed, match="has failed: new") as failure:
            mesh.submit("q", "item").result()
        assert failure.value.code == "new"
        with pytest.raises(Incomplete) as incomplete:
            mesh.results("q")
        assert incomplete.value.details["missing"] == {"b-1": "new"}


@pytest.mark.parametrize("has_vanished", [False, True])
def test_the_wait_for_a_batch_lists_it_again_after_its_cursor_is_refused(node, has_vanished):
    second = TASK | {"id": "b-2", "number": 2}
    listings = [[TASK, second | {"state": "held"}], [TASK] if has_vanished else [TASK, second]]
    node.answers |= {
        "GET /v1/queues/q": COUNTS,
        "GET /v1/tasks": iter(listings),
        "GET /v1/results/q": error("conflict"),
    }

    with connect(data_dir=node.data_dir) as mesh:
        if has_vanished:
            with fails("not_found"):
                mesh.wait_for_tasks("q", batch="b")
        else:
            assert mesh.wait_for_tasks("q", batch="b").done == 2
