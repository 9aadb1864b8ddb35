"""Agents that die, move and edit one value."""

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import MeshError, Taken
from knhk_mesh.sync import connect
from pydantic import BaseModel
from test_python import eventually, fails

SOURCE = {"PYTHONPATH": str(Path(knhk_mesh.__file__).parents[1])}


@pytest.fixture
def program():
    """Starts Python code at a machine, and waits for its first line."""
    children = []

    def start(machine, code):
        code = f"import os, time\nfrom knhk_mesh.sync import connect\n{code}"
        words = [sys.executable, "-u", "-c", code]
        children.append(subprocess.Popen(words, env=machine.env | SOURCE, stdout=subprocess.PIPE))
        assert children[-1].stdout.readline()
        return children[-1]

    yield start
    for child in children:
        child.kill()
        child.communicate()


def total_of(mesh, key):
    try:
        return mesh.aggregate(key).sum
    except MeshError:
        return None


def problems_of(machine):
    status = json.loads(machine.run("-o", "json", "status", check=False).stdout)
    return [problem["code"] for problem in status["problems"]]


def test_the_example_notices_a_dead_reviewer_and_keeps_each_step(ada):
    words = [sys.executable, ROOT / "clients/python/examples/swarm.py"]
    output = subprocess.check_output(words, env=ada.env | SOURCE, text=True, timeout=PATIENCE)
    assert output.split("the plan:\n")[1].splitlines() == [
        " - ann reviews parser.rs",
        " - ben reviews lexer.rs",
        " - cat reviews main.rs",
        " - ann has died",
        " - ben reviews parser.rs",
    ]


def test_updates_from_threads_at_two_nodes_lose_no_edit(ada, bob):
    def append(agent):
        with connect(data_dir=[ada, bob][agent % 2].data_dir) as mesh:
            for number in range(10):
                mesh.update("plan", lambda plan, n=number: f"{plan or ''} {agent}-{n}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append, range(4)))
    with connect(data_dir=bob.data_dir) as mesh:
        entries = mesh.update("plan", lambda plan: plan).split()
    assert sorted(entries) == [f"{agent}-{number}" for agent in range(4) for number in range(10)]


def test_an_update_of_json_gets_what_the_last_one_has_returned(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        for step in "ab":
            plan = mesh.update("plan", lambda plan, step=step: [*(plan or []), step], json=True)
        assert plan == ["a", "b"]
        for value in ["12", 0, False, {"a": None}]:
            mesh.update("any", lambda _, value=value: value, json=True)
            assert mesh.update("any", lambda it: [it], json=True) == [value]

        mesh.set("prose", "no JSON")
        with pytest.raises(ValueError, match="'prose' is not JSON"):
            mesh.update("prose", lambda _: 1, json=True)
        with pytest.raises(TypeError, match="json=True"):
            mesh.update("prose", lambda _: ["text"], wait=5)
        assert mesh.get("prose") == "no JSON"


def test_more_updates_than_a_node_serves_at_a_time_wait_in_the_client(ada):
    async def update_all():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:

            def edit(key):
                return lambda _: mesh.update(f"inner/{key}", lambda _: 1, json=True)

            updates = [mesh.update(f"key/{it}", edit(it), json=True) for it in range(900)]
            return await asyncio.gather(*updates)

    assert asyncio.run(update_all()) == [1] * 900


def test_an_update_that_fails_writes_nothing_and_frees_its_lock(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        with pytest.raises(ZeroDivisionError):
            mesh.update("plan", lambda _: 1 / 0)
        with pytest.raises(TypeError, match="returned None"):
            mesh.update("plan", lambda _: None)
        with fails("too_large"):
            mesh.update("plan", lambda _: "x" * 64_001)
        with pytest.raises(Taken):
            mesh.update("plan", lambda _: mesh.update("plan", str, wait=1))
        assert mesh.get("plan") is None

        mesh.incr("count")
        with fails("conflict"):
            mesh.update("count", str)
        assert mesh.update("plan", lambda _: b"\xff", wait=5) == b"\xff"


def test_a_killed_agent_frees_the_lock_and_a_plain_write_repeats_the_function(ada, program):
    code = "connect().update('plan', lambda _: print('editing') or time.sleep(999))"
    program(ada, code).kill()

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            seen = []

            async def edit(plan):
                seen.append(plan)
                if plan is None:
                    await mesh.set("plan", "plain")
                return f"{plan} edited"

            assert await mesh.update("plan", edit) == "plain edited"
            assert seen == [None, "plain"]

    asyncio.run(main())


def test_an_update_begins_again_if_its_node_restarts_before_the_write(ada):
    calls = []

    def edit(plan):
        calls.append(plan)
        if len(calls) == 1:
            ada.run("down")
            ada.start("up")
        return f"{plan} once"

    with connect(data_dir=ada.data_dir, reconnect=PATIENCE) as mesh:
        mesh.set("plan", "written")
        assert (mesh.update("plan", edit), calls) == ("written once", ["written"] * 2)


def test_a_conditional_write_needs_the_current_version(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        assert mesh.item("plan") is None
        mesh.set("plan", "first", if_absent=True)
        first = mesh.item("plan")
        mesh.set("plan", "second", if_version=first.version)

        with fails("precondition_failed"):
            mesh.set("plan", "third", if_version=first.version)
        with fails("precondition_failed"):
            mesh.set("plan", "third", if_absent=True)
        with fails("precondition_failed"):
            mesh.delete("plan", if_version=first.version)
        with pytest.raises(TypeError):
            mesh.set("plan", "third", if_version="a\nb")

        second = mesh.item("plan")
        assert (first.value, second.value) == ("first", "second")
        assert mesh.delete("plan", if_version=second.version)


def test_values_and_members_take_what_tasks_take_and_a_star_is_refused(ada):
    class Step(BaseModel):
        name: str

    with connect(data_dir=ada.data_dir) as mesh:
        mesh.set("step", Step(name="test"))
        mesh.add("numbers", 3)
        assert (mesh.get("step"), mesh.get("numbers")) == ('{"name":"test"}', ["3"])
        assert mesh.remove("numbers", 3)
        for call in (mesh.items, mesh.watch, mesh.files, mesh.claims):
            with pytest.raises(MeshError, match="use 'st'"), call("st*"):
                pass


def test_a_killed_agent_leaves_its_name_and_the_totals_to_those_that_run(ada, bob, program):
    code = """
mesh = connect("reviewer", skills=["review"])
mesh.report("tasks", %d)
print("attached")
with mesh.inbox() as letters:
    for letter in letters:
        mesh.reply(letter, mesh.address)
"""
    with connect("lead", data_dir=ada.data_dir) as lead:
        first = program(ada, code % 100)
        program(bob, code % 5)
        eventually(lambda: total_of(lead, "tasks") == 105)
        first.kill()

        eventually(lambda: total_of(lead, "tasks") == 5)
        assert lead.ask("reviewer", "who?").message == "reviewer@bob"
        assert lead.find(skill="review", limit=1).agents[0].address == "reviewer@bob"

        # Another program with that name does not inherit the number.
        with connect("reviewer", skills=["review"], data_dir=ada.data_dir):
            lead.report("tasks", 10)
            eventually(lambda: total_of(lead, "tasks") == 15)


def test_an_agent_keeps_its_number_through_a_restart_of_its_node(ada, bob):
    with (
        connect("lead", data_dir=ada.data_dir) as lead,
        connect("coder", data_dir=bob.data_dir, reconnect=PATIENCE) as coder,
    ):
        coder.report("tokens", 700)
        bob.run("down")
        bob.start("up")
        coder.report("calls", 2)
        eventually(lambda: total_of(lead, "calls") == 2)
        eventually(lambda: total_of(lead, "tokens") == 700)


@pytest.mark.parametrize("ending", ["raise ValueError", "os._exit(1)"])
def test_a_bad_message_is_counted_reported_and_returned(ada, program, ending):
    code = f"""
with connect("parser").inbox(max_deliveries=3) as letters:
    for letter in letters:
        if letter.message != "good":
            print(letter.deliveries)
            {ending}
"""
    with connect("lead", data_dir=ada.data_dir) as lead:
        for text in ["good", "prose", "next"]:
            lead.send("parser@ada", text)
        for _ in range(3):
            assert program(ada, code).wait() == 1
        eventually(lambda: "redelivered" in problems_of(ada))
        assert "handed out 3 times" in ada.run("inbox", "--as", "parser", "--keep").stdout

        with connect("parser", data_dir=ada.data_dir) as parser:
            with parser.inbox(max_deliveries=3) as letters:
                letter = next(letters)
        assert (letter.message, letter.deliveries) == ("next", 1)
        with lead.inbox() as letters:
            cause = "which did not finish it in 3 deliveries"
            assert next(letters).message == f"Not delivered to parser@ada, {cause}: prose"
        assert "redelivered" not in problems_of(ada)


def test_a_bad_message_returns_without_those_that_were_read_beside_it(ada):
    async def read(mesh, done):
        async with mesh.inbox(max_deliveries=5) as letters:
            async for letter in letters:
                await asyncio.sleep(0.2)
                number = int(letter.message)
                # The program ends at the bad message before it has finished any other one.
                await asyncio.sleep(0.5)
                done.add(number)

    async def run_program(done, is_over):
        async with knhk_mesh.connect("parser", data_dir=ada.data_dir) as mesh:
            readers = [asyncio.create_task(read(mesh, done)) for _ in range(4)]
            while not is_over() and not any(it.done() for it in readers):
                await asyncio.sleep(0.02)
            for reader in readers:
                reader.cancel()
            await asyncio.gather(*readers, return_exceptions=True)

    with connect("lead", data_dir=ada.data_dir) as lead:
        for text in ["1", "2", "prose", "3"]:
            lead.send("parser@ada", text)

        done, returned = set(), []

        def is_over():
            return len(done) + len(returned) >= 4

        async def serve():
            async with knhk_mesh.connect("lead", data_dir=ada.data_dir) as mesh:

                async def collect():
                    async with mesh.inbox() as letters:
                        async for letter in letters:
                            returned.append(letter.message.split(": ")[-1])

                collecting = asyncio.create_task(collect())
                while not is_over():
                    await run_program(done, is_over)
                collecting.cancel()

        asyncio.run(asyncio.wait_for(serve(), PATIENCE))
    assert (done, returned) == ({1, 2, 3}, ["prose"])


def test_messages_that_a_program_has_not_seen_count_no_delivery(ada):
    with connect("reader", data_dir=ada.data_dir) as mesh:
        for number in range(200):
            mesh.send("reader@ada", str(number))

        async def read():
            counts = []
            async with knhk_mesh.connect("reader", data_dir=ada.data_dir) as reader:
                # Some blocks end after one message, and others while they prefetch.
                for size in [1, 1, 60, 1, 137]:
                    async with reader.inbox(max_deliveries=1) as letters:
                        for _ in range(size):
                            letter = await anext(letters)
                            counts.append((letter.message, letter.deliveries))
                            if letter.message == "150":
                                await asyncio.sleep(0.2)
            return counts

        assert asyncio.run(read()) == [(str(number), 1) for number in range(200)]


def test_a_notice_at_which_its_reader_fails_is_skipped_and_kept(ada):
    def fail_once(mesh):
        with pytest.raises(ValueError), mesh.inbox(max_deliveries=1) as letters:
            raise ValueError(next(letters))

    with connect("solo", data_dir=ada.data_dir) as mesh:
        mesh.send("solo@ada", "prose")
        fail_once(mesh)
        fail_once(mesh)
        mesh.send("solo@ada", "good")
        with mesh.inbox(max_deliveries=1) as letters:
            assert next(letters).message == "good"
    assert "1 delivery: prose" in ada.run("inbox", "--as", "solo").stdout


def test_a_watcher_sees_a_member_of_a_set_expire(ada):
    with connect(data_dir=ada.data_dir) as mesh, mesh.watch("team") as changes:
        mesh.add("team", "stays")
        mesh.add("team", "goes", ttl=1)
        mesh.set("team-end", "ready", ttl=2)
        values = {}
        while values.get("team-end", "") is not None or values.get("team") != ["stays"]:
            item = next(changes)
            values[item.key] = item.value
        assert mesh.get("team") == ["stays"]


def test_a_worker_ignores_a_return_type_that_only_type_checkers_import(ada):
    # Before Python 3.14, such an annotation has to be a text.
    annotation = "Sequence[str]" if sys.version_info >= (3, 14) else "'Sequence[str]'"
    module = f"def split(text: str) -> {annotation}:\n    return text.split()\n"
    (ada.home / "words.py").write_text(module)
    ada.run("task", "add", "q", "to be", "--id", "one")

    words = [sys.executable, "-m", "knhk_mesh", "work", "q", "words:split", "--until-empty"]
    subprocess.run(words, env=ada.env | SOURCE, cwd=ada.home, check=True, timeout=PATIENCE)
    assert json.loads(ada.run("task", "result", "q", "one").stdout) == ["to", "be"]


def test_the_number_of_a_dead_program_ends_although_its_successor_came_at_once(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        client = mesh._mesh._client

        def attach(program, ttl_ms):
            path, about = "agents/w", {"ttl_ms": ttl_ms}
            mesh._loop.call(lambda: client.ask("PUT", path, about, program=program))

        def is_counted(key):
            return ada.run("aggregate", "sum", key, check=False).returncode == 0

        attach(1, 60_000)
        ada.run("report", "old", "5", "--as", "w")
        attach(2, 3_600_000)
        ada.run("report", "new", "5", "--as", "w")
        eventually(lambda: is_counted("old") and is_counted("new"))

        # The first program renews for the last time, and the second one goes on.
        attach(1, 1_000)
        eventually(lambda: attach(2, 3_600_000) or not is_counted("old"))
        assert is_counted("new")
