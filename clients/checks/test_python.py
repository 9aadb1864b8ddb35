"""The Python client with real nodes.

`make compat` runs this file with the released client too, so newer methods are checked in others.
"""

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from unittest import mock

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import Done, Lost, MeshError, Missed, Taken
from knhk_mesh.sync import connect


def eventually(condition):
    for _ in range(PATIENCE * 10):
        with suppress(MeshError):
            if found := condition():
                return found
        time.sleep(0.1)
    pytest.fail("the condition did not come true")


@contextmanager
def fails(code):
    with pytest.raises(MeshError) as caught:
        yield
    assert caught.value.code == code


def signal_node(machine, number):
    (link,) = machine.home.glob("knhk-mesh/node-*.sock")
    os.kill(int(link.stem.removeprefix("node-")), number)


@pytest.fixture
def mesh(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        yield mesh


def test_both_clients_have_the_same_methods():
    different = set(dir(knhk_mesh.Mesh)) ^ set(dir(knhk_mesh.sync.Mesh))
    assert [name for name in different if not name.startswith("_")] == []


def test_keys_and_values_come_back_unchanged(mesh):
    with mesh.watch() as changes:
        for data in ["..", "a/../b?c#d %41+", "12", "é\u2028\x85\n", b"\xff\0"]:
            mesh.set(data, data)
            change = next(changes)
            assert change.key == change.value == mesh.get(data) == data
    mesh.set("n/empty", "")
    mesh.incr("n/sum", -3)
    mesh.add("n/team", b"\xff")
    assert [item.value for item in mesh.items("n/")] == ["", -3, [b"\xff"]]
    assert mesh.remove("n/team", b"\xff") and not mesh.remove("n/team", "eve")
    assert mesh.delete("12") and not mesh.delete("12") and mesh.get("12") is None
    with fails("conflict"):
        mesh.set("n/sum", "text")


def test_agents_find_each_other_and_talk(ada, bob):
    with (
        connect("coder", data_dir=ada.data_dir) as coder,
        connect("reviewer", skills=["rust"], data_dir=bob.data_dir) as reviewer,
    ):
        reviewer.set_state("waiting", "for code")
        reviewer.report("tasks", 3)
        (found,) = eventually(lambda: coder.find(skill="rust", state="waiting").agents)
        assert (found.address, found.note) == ("reviewer@bob", "for code")
        coder.send(found.address, "one")
        coder.send(found.address, "two")
        with pytest.raises(KeyError), reviewer.inbox() as letters:
            raise KeyError(next(letters), next(letters))
        with reviewer.inbox() as letters:
            letter = next(letters)
            reviewer.send(letter.reply_to, letter.message)
        with coder.inbox() as answers, reviewer.inbox(wait=1) as letters:
            assert next(answers).message == "two" and list(letters) == []
        eventually(lambda: coder.aggregate("tasks").sum == 3)
    eventually(lambda: ada.json("agents", "--state", "gone")["total"] == 2)


def test_a_stream_over_tcp_outlasts_a_timeout_and_tells_of_its_end(ada, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", "http://127.0.0.1:1")
    page = ada.json("page")
    with fails("unauthorized"), connect(url=page["url"], token="wrong"):
        pass

    async def main():
        async with (
            knhk_mesh.connect(url=page["url"], token=page["token"]) as mesh,
            mesh.subscribe("build/*") as messages,
        ):
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(messages), 2)
            await mesh.publish("build/done", "green")
            assert (await anext(messages)).message == "green"
            ada.run("down")
            with fails("unreachable"):
                await anext(messages)

    asyncio.run(main())


def test_a_slow_reader_is_told_what_it_missed(mesh):
    with mesh.subscribe("flood") as messages:
        # A node holds 32 MiB for a subscriber.
        for _ in range(700):
            mesh.publish("flood", "x" * 60_000)
        mesh.publish("flood", "last")
        with pytest.raises(Missed):
            while next(messages).message != "last":
                pass
        mesh.publish("flood", "more")
        assert any(message.message == "more" for message in messages)


def test_the_only_node_is_found(machine):
    with mock.patch.dict(os.environ, machine.env, clear=True):
        with fails("unreachable"), connect():
            pass
        machine.dev("--agents", "2")
        with connect() as mesh:
            assert mesh.status().mesh == machine.json("status")["mesh"]
        machine.spawn("up", "--data-dir", "other")
        eventually(lambda: len(list(machine.home.glob("knhk-mesh/*.sock"))) == 2)
        with fails("ambiguous"), connect():
            pass
        (machine.home / "knhk-mesh").chmod(0o777)
        with fails("control_socket"), connect():
            pass


def test_programs_that_start_at_once_share_a_node(machine):
    def node(_):
        with connect(start=True) as mesh, mesh.claim("turn", wait=PATIENCE, lock=True):
            return mesh.status().node

    (machine.home / "knhk-mesh-bin").mkdir()
    (machine.home / "knhk-mesh-bin/knhk-mesh").symlink_to(machine.binary)
    env = machine.env | {"PATH": str(machine.home / "knhk-mesh-bin")}
    with mock.patch.dict(os.environ, env, clear=True), ThreadPoolExecutor() as threads:
        assert len(set(threads.map(node, range(3)))) == 1


def test_a_claim_is_freed_by_ctrl_c_renewed_and_done(mesh):
    with pytest.raises(KeyboardInterrupt), mesh.claim("task") as first, mesh.watch() as changes:
        threading.Timer(0.2, signal.pthread_kill, [threading.get_ident(), signal.SIGINT]).start()
        next(changes)
    with mesh.claim("task", ttl=10) as second:
        assert second.fence > first.fence
        with pytest.raises(Taken, match="held by ada"), mesh.claim("task", wait=12):
            pass
    with pytest.raises(Done), mesh.claim("task", wait=60):
        pass
    assert [claim.state for claim in mesh.claims()] == ["done"]


def test_an_agent_and_its_claim_outlast_a_restart_of_the_node(ada):
    with connect("coder", skills=["rust"], data_dir=ada.data_dir) as mesh, mesh.claim("task"):
        mesh.set_state("working")
        ada.run("down")
        ada.start("up")
        eventually(lambda: mesh.find(skill="rust", state="working").agents)


def test_a_block_is_cancelled_before_its_claim_expires(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            with pytest.raises(Lost):
                async with mesh.claim("task", ttl=3):
                    signal_node(ada, signal.SIGSTOP)
                    try:
                        await asyncio.sleep(3)
                        pytest.fail("the block went on")
                    finally:
                        signal_node(ada, signal.SIGCONT)
            # A cancellation by the program stays one.
            with pytest.raises(asyncio.CancelledError):
                async with mesh.claim("task", wait=PATIENCE):
                    asyncio.current_task().cancel()
                    await asyncio.sleep(10)
            assert await mesh.claims() == []

    asyncio.run(main())


def test_work_that_stops_for_a_lost_claim_is_not_done(ada, mesh):
    with pytest.raises(Lost), mesh.claim("task", ttl=2) as claim:
        signal_node(ada, signal.SIGSTOP)
        try:
            eventually(lambda: claim.lost)
        finally:
            signal_node(ada, signal.SIGCONT)
    eventually(lambda: mesh.claims() == [])
