"""The interface on loopback does what its OpenAPI document says, and only with the token."""

import contextlib
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

SETTINGS = Path(__file__).with_name("schemathesis.toml")
# `make release-check` sets it.
IS_LARGE = "KNHK_TEST_LARGE" in os.environ
# The routes that differ in a process with several nodes, and one that selects a node as all do.
DEV_ROUTES = "^/v1/(faults|picture|rights|status)"


@pytest.mark.parametrize("command", ["up", "dev"])
def test_schemathesis_finds_nothing(machine, command):
    if command == "up":
        machine.run("up", "--detach", "--name", "ada", "--bind", "127.0.0.1:0")
    else:
        machine.dev("--config", Path(__file__).with_name("schemathesis-dev.yaml"), "--agents", "10")
    page = machine.json("page")
    if IS_LARGE:
        examples, routes, least_requests = 130, "^/", 5000
    elif command == "up":
        examples, routes, least_requests = 10, "^/", 1000
    else:
        examples, routes, least_requests = 10, DEV_ROUTES, 100
    done = subprocess.run(
        [
            *(sys.executable, "-m", "schemathesis.cli", "--config-file", SETTINGS, "run"),
            f"http://{page['address']}/v1/openapi.json",
            *("--header", f"Authorization: Bearer {page['token']}"),
            *("--max-examples", str(examples), "--include-path-regex", routes, "--no-color"),
            # Each run sends the same requests, however long it takes to make them.
            *("--seed", os.environ.get("HTTP_SEED", "1")),
            # The name of a task has a slash, and schemathesis discards most such values for a path.
            *("--suppress-health-check", "too_slow,filter_too_much"),
        ],
        cwd=machine.home,
        stdout=subprocess.PIPE,
        errors="replace",
    )
    print(done.stdout)
    assert done.returncode == 0
    assert int(re.search(r"(\d+) generated", done.stdout)[1]) >= least_requests


def test_no_operation_answers_another_origin_a_foreign_host_or_a_missing_token(ada):
    token = {"Authorization": f"Bearer {(ada.data_dir / 'token').read_text()}"}
    refused = [
        ({}, 401),
        (token | {"Host": "example.org"}, 403),
        (token | {"Origin": "https://example.org"}, 403),
    ]
    with httpx.Client(base_url=f"http://{ada.json('page')['address']}", trust_env=False) as http:
        for path, methods in http.get("/v1/openapi.json", headers=token).json()["paths"].items():
            for method in [*methods, "options"]:
                for headers, status in refused:
                    answer = http.request(method, path, headers=headers)
                    assert (answer.status_code, list(answer.json())) == (status, ["error"])
                    assert "access-control-allow-origin" not in answer.headers


def test_a_wrong_name_of_a_queue_is_refused_with_every_filter(ada):
    transport = httpx.HTTPTransport(uds=str(ada.data_dir / "control.sock"))
    with httpx.Client(transport=transport, timeout=None, trust_env=False) as http:
        for more in ["", "&batch=%20", "&questions=true&state=done"]:
            answer = http.get(f"http://node/v1/tasks?queue={more}")
            assert answer.status_code == 400 and answer.json()["error"]["code"] == "usage", more


def test_a_key_without_its_queue_is_refused(ada):
    transport = httpx.HTTPTransport(uds=str(ada.data_dir / "control.sock"))
    with httpx.Client(transport=transport, timeout=None, trust_env=False) as http:
        for name in ["key", "key_prefix"]:
            answer = http.get(f"http://node/v1/tasks?{name}=acme")
            assert answer.status_code == 400 and answer.json()["error"]["code"] == "usage", name


def test_the_token_is_private_and_ends_with_its_process(ada):
    token = ada.json("page")["token"]
    assert (ada.data_dir / "token").stat().st_mode & 0o777 == 0o600
    ada.run("down")
    assert token not in (ada.data_dir / "log").read_text()
    assert "token" not in ada.json("up", "--detach")["page"]
    assert ada.json("page")["token"] != token


def test_a_node_runs_although_it_cannot_serve_loopback(ada):
    ada.run("down")
    (ada.data_dir / "token").unlink()
    (ada.data_dir / "token").mkdir()
    assert ada.json("up", "--detach")["page"] is None
    assert "cannot serve HTTP" in (ada.data_dir / "log").read_text()
    ada.run("set", "k", "v")


def test_connections_without_a_token_leave_the_socket_free(ada):
    address = tuple(ada.json("page")["address"].split(":"))
    with contextlib.ExitStack() as held:
        for _ in range(300):
            held.enter_context(socket.create_connection(address))
        ada.run("status")
