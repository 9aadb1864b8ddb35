"""How the Python client finds and starts its node, and reads what people type."""

import os
import subprocess
import time
from datetime import timedelta
from os.path import isdir
from unittest import mock

import pytest
from conftest import BINARY, PATIENCE
from knhk_mesh import MeshError
from knhk_mesh.sync import connect


def environment(machine):
    """What an MCP client or cron leaves of the environment."""
    path = f"{os.path.dirname(BINARY)}:{os.environ['PATH']}"
    home = str(machine.home)
    left = {"PATH": path, "HOME": home, "TMPDIR": home, "KNHK_MESH_BIND": "127.0.0.1:0"}
    return mock.patch.dict(os.environ, left, clear=True)


def test_no_second_mesh_is_founded_without_the_variables(machine):
    machine.env["XDG_DATA_HOME"] = str(machine.home / "data")
    machine.run("up", "--detach", "--bind", "127.0.0.1:0")
    machine.run("set", "plan", "x")
    for _ in ["while it runs", "after it has stopped"]:
        with environment(machine), connect(start=True) as mesh:
            assert mesh.get("plan") == "x"
        machine.run("down")
    assert not machine.data_dir.exists()


def test_a_service_is_not_started(ada):
    ada.run("down")
    (ada.home / "mesh.yaml").write_text("partition: {mode: read_only}\n")
    options = ["-c", "mesh.yaml", "--bind", "127.0.0.1:0"]
    service = ada.spawn("run", *options, stderr=subprocess.PIPE, text=True)
    assert "ready" in service.stderr.readline()
    service.terminate()
    service.communicate(timeout=PATIENCE)
    with environment(ada), pytest.raises(MeshError) as caught, connect(start=True):
        pass
    assert "knhk-mesh run --config=mesh.yaml" in caught.value.help
    assert ada.run("status", check=False).returncode == 3


@pytest.mark.parametrize("has_proc", [True, False])
def test_a_node_starts_and_answers_in_a_deep_folder(machine, monkeypatch, has_proc):
    if not has_proc:
        monkeypatch.setattr("os.path.isdir", lambda path: path != "/proc/self/fd" and isdir(path))
    folder = machine.home.joinpath(*["project-folder"] * 12)
    try:
        with environment(machine), connect(start=True, data_dir=folder) as mesh:
            mesh.set("k", "v")
        with environment(machine), connect() as mesh:
            assert mesh.get("k") == "v"
    finally:
        machine.run("down", "--data-dir", str(folder))


def test_durations_have_units(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        for n, ttl in enumerate(["1h30m", "1.5 Hours", "90min", "5400", timedelta(minutes=90)]):
            with mesh.claim(f"task/{n}", ttl=ttl, wait="2min"):
                (held,) = mesh.claims(f"task/{n}")
                assert 5_400_000 - PATIENCE * 1000 < held.left_ms <= 5_401_000
        mesh.set("k", "v", ttl="7d")
        began = time.monotonic()
        with mesh.inbox(wait="1s") as letters:
            assert list(letters) == [] and time.monotonic() - began >= 1
        for wrong in ["", "soon", "1h30", "1,5h", "1M", "1h1h", "-1s"]:
            with pytest.raises(MeshError, match="not a duration"):
                mesh.set("k", "v", ttl=wrong)


def test_mail_to_an_unknown_agent_is_sent_with_a_warning(ada, caplog):
    with connect("reviewer", data_dir=ada.data_dir) as mesh:
        mesh.send("reviewer@ADA", "one")
        assert caplog.messages == []
        mesh.send("reveiwer@ada", "two")
        assert "did you mean reviewer@ada?" in caplog.text
    assert "two" in ada.run("inbox", "--as", "reveiwer", "--wait").stdout


def test_an_invitation_gives_only_the_rights_that_it_names(ada, machines):
    with environment(ada), connect() as mesh:
        lines = [mesh.invite(allow=["pub:ci/*"], role="worker:lint", uses=1), mesh.invite(allow=[])]
        with pytest.raises(MeshError, match="is not a right"):
            mesh.invite(allow=["read:all"])
    for line, rights in zip(lines, [["pub:ci/*", "work:lint"], []], strict=True):
        member = machines()
        member.run("join", line, "--detach", "--bind", "127.0.0.1:0")
        with environment(member), connect() as mesh:
            assert mesh.status().rights == rights
            with pytest.raises(MeshError, match="write:plan"):
                mesh.set("plan", "x")


def test_a_freeze_hides_what_a_member_wrote_until_it_is_taken_back(ada, bob):
    bob.run("set", "plan", "x")
    with environment(ada), connect() as mesh:
        deadline = time.monotonic() + PATIENCE
        while mesh.get("plan") is None and time.monotonic() < deadline:
            time.sleep(0.05)
        assert [mesh.freeze("bob"), mesh.freeze("bob")] == [True, False]
        assert (mesh.get("plan"), mesh.status().frozen) == (None, ["bob"])
        assert mesh.unfreeze("bob")
        assert (mesh.get("plan"), mesh.status().frozen) == ("x", [])


def test_the_changes_of_a_frozen_member_are_listed_and_its_claim_is_revoked(ada, bob):
    bob.run("claim", "built", "--wait", "--", "true")
    bob.run("task", "add", "q", "x", "--id", "t")
    claim = [BINARY, "claim", "deploy", "--ttl", "1h", "--", "sh", "-c", "echo; sleep 60"]
    with subprocess.Popen(claim, env=bob.env, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        holder.kill()
    with environment(ada), connect() as mesh:
        assert ada.run("reopen", "deploy", check=False).returncode == 9
        mesh.freeze("bob")
        listed = [(it.action, it.name, it.task) for it in mesh.changes("bob").changes]
        assert listed == [("done", "built", None), ("held", "deploy", None), ("added", "q", "t")]
        assert mesh.changes("bob", limit=1).truncated
        assert "q t" in ada.run("changes", "--by", "bob", "--since", "1h").stdout
        assert "may still be working" in ada.run("reopen", "deploy").stderr
        assert [claim.name for claim in mesh.claims()] == ["built"]
