"""What a program holds while it blocks, is cancelled, gets a signal, forks or exits."""

import asyncio
import pickle
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import suppress

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import Lost, _session, sync
from test_python import eventually, signal_node

PRELUDE = """
import asyncio, contextlib, hashlib, os, signal, sys, threading, time
import knhk_mesh
from knhk_mesh.sync import connect
def ready():
    print("ready", flush=True)
"""


def run(work):
    return asyncio.run(asyncio.wait_for(work, PATIENCE))


@pytest.fixture
def mesh(ada):
    with sync.connect(data_dir=ada.data_dir) as mesh:
        yield mesh


@pytest.fixture
def program(ada):
    """Starts Python code, and returns its process when it has called `ready`."""
    started = []

    def start(code):
        env = ada.env | {"PYTHONPATH": str(ROOT / "clients/python/src")}
        line = [sys.executable, "-B", "-c", PRELUDE + textwrap.dedent(code)]
        pipe = subprocess.PIPE
        process = subprocess.Popen(line, env=env, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
        started.append(process)
        assert process.stdout.readline() == "ready\n", process.stderr.read()
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def state(mesh, id="a"):
    task = mesh.task("q", id)
    return task.state, task.attempts


def assert_nothing_is_held(mesh):
    assert state(mesh) == ("waiting", 0)
    assert mesh.claims() == []
    eventually(lambda: all(agent.state == "gone" for agent in mesh.find().agents))


def test_a_blocked_loop_keeps_its_task_claim_paths_letter_and_agent(ada, mesh, monkeypatch):
    monkeypatch.setattr(_session, "AGENT_TTL", 4)
    monkeypatch.chdir(ada.home)
    mesh.add_task("q", "x", id="a")
    mesh.send("w@ada", "hello")

    async def main():
        async with (
            knhk_mesh.connect("w", data_dir=ada.data_dir) as worker,
            worker.take("q", ttl=4),
            worker.claim("job", ttl=4) as claim,
            worker.reserve("src", ttl=4),
            worker.inbox() as letters,
        ):
            await anext(letters)
            time.sleep(7)
            assert not claim.lost
            assert [agent.state for agent in mesh.find().agents] == ["working"]
            assert (
                "hello" not in ada.run("reserve", "src", "--", "echo", "hello", check=False).stdout
            )
            with sync.connect("w", data_dir=ada.data_dir) as other, other.inbox(wait=0) as rest:
                assert list(rest) == []

    run(main())
    assert state(mesh) == ("done", 1)
    assert [claim.state for claim in mesh.claims()] == ["done"]


def test_a_task_that_is_granted_while_the_loop_is_blocked_is_kept(ada, mesh):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as worker:

            async def work():
                async with worker.take("q", ttl=4) as task:
                    task.result = "ok"

            working = asyncio.create_task(work())
            await worker.queues()
            mesh.add_task("q", "x", id="a", attempts=1)
            time.sleep(7)
            assert state(mesh) == ("held", 1)
            await working

    run(main())
    assert state(mesh) == ("done", 1)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_cancellation_at_any_step_leaves_nothing_held(ada, mesh, is_repeated):
    mesh.add_task("q", "x", id="a", attempts=1)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as worker:

            async def hold(block):
                async with block:
                    asyncio.current_task().cancel()
                    await asyncio.sleep(PATIENCE)

            for step in range(30):
                for block in (worker.claim(f"job-{step}", ttl="1h"), worker.take("q", ttl="1h")):
                    holding = asyncio.create_task(hold(block))
                    await asyncio.sleep(step * step / 100_000)
                    while holding.cancel() and is_repeated:
                        await asyncio.sleep(0)
                    await asyncio.wait([holding])
                    assert holding.cancelled()
            while await worker.claims() or (await worker.task("q", "a")).state == "held":
                await asyncio.sleep(0.05)

    run(main())
    assert_nothing_is_held(mesh)


def test_a_result_is_delivered_although_the_end_of_its_block_is_cancelled(ada, mesh):
    mesh.add_task("q", "x", id="a")

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as worker:
            with pytest.raises(asyncio.CancelledError):
                async with worker.take("q") as task:
                    task.result = "r" * 100_000
                    asyncio.current_task().cancel()

    asyncio.run(main())
    assert mesh.results("q") == {"a": "r" * 100_000}


HOLDS = 'with connect("w") as mesh, mesh.claim("job", ttl="1h"), mesh.take("q", ttl="1h"):\n'
ASYNC_HOLDS = """
async def main():
    async with knhk_mesh.connect("w") as mesh, mesh.claim("job", ttl="1h"):
        async def work():
            async with mesh.take("q", ttl="1h"):
                ready()
                %s
        await asyncio.gather(work(), work(), work())
asyncio.run(main())
"""
WORKERS = {
    "sync": HOLDS + "    ready(); time.sleep(600)",
    "asyncio": ASYNC_HOLDS % "await asyncio.sleep(600)",
}
BUSY_WORKERS = {
    "blocked loop": ASYNC_HOLDS % "time.sleep(600)",
    "long call into C": HOLDS
    + "    threading.Timer(0.2, ready).start(); hashlib.pbkdf2_hmac('sha1', b'', b'', 2**31 - 1)",
    "threads": """
def work():
    with mesh.take("q", ttl="1h"):
        ready(); time.sleep(600)
mesh = connect("w")
for _ in range(3):
    threading.Thread(target=work).start()
time.sleep(600)
""",
}


@pytest.mark.parametrize(
    ("name", "number"),
    [(name, signal.SIGTERM) for name in WORKERS | BUSY_WORKERS]
    + [("sync", signal.SIGINT), ("asyncio", signal.SIGINT)],
)
def test_a_signal_gives_all_back_and_keeps_the_exit_status(mesh, program, name, number):
    mesh.add_task("q", "x", id="a", attempts=1)
    worker = program((WORKERS | BUSY_WORKERS)[name])
    worker.send_signal(number)
    assert worker.wait(PATIENCE) == -number
    assert number == signal.SIGINT or worker.stderr.read() == ""
    assert_nothing_is_held(mesh)


def test_an_exit_from_the_handler_of_the_program_costs_no_attempt(mesh, program):
    mesh.add_task("q", "x", id="a", attempts=1)
    worker = program("signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))\n" + WORKERS["sync"])
    worker.terminate()
    assert worker.wait(PATIENCE) == 7
    assert_nothing_is_held(mesh)


def test_a_later_handler_can_finish_the_task(mesh, program):
    mesh.add_task("q", "x", id="a")
    worker = program("""
        stops = []
        def drain(number, frame):
            before(number, frame)
            signal.signal(number, before)
            stops.append(number)
        with connect("w") as mesh, mesh.take("q"):
            before = signal.signal(signal.SIGTERM, drain)
            ready()
            while not stops:
                time.sleep(0.01)
            time.sleep(1.5)
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    """)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert state(mesh) == ("done", 1)


GENERATOR = """
def tasks(mesh):
    with mesh.claim("job", ttl="1h"), mesh.take("q", ttl="1h") as task:
        yield task
"""
ENDINGS = {
    "open blocks": """
stack = contextlib.ExitStack()
mesh = stack.enter_context(connect("w"))
stack.enter_context(mesh.claim("job", ttl="1h"))
stack.enter_context(mesh.take("q", ttl="1h"))
""",
    "unfinished generator": GENERATOR + 'source = tasks(connect("w")); next(source)',
    "closed generator": GENERATOR + 'with connect("w") as mesh: next(tasks(mesh))',
    "daemon thread": """
holds = threading.Event()
def work():
    with connect("w") as mesh, mesh.claim("job", ttl="1h"), mesh.take("q", ttl="1h"):
        holds.set(); time.sleep(600)
threading.Thread(target=work, daemon=True).start()
holds.wait()
""",
    "end of the loop": """
async def work(mesh, holds):
    async with mesh.claim("job", ttl="1h"), mesh.take("q", ttl="1h"):
        holds.set(); await asyncio.sleep(600)
async def main():
    holds = asyncio.Event()
    main.task = asyncio.create_task(work(await knhk_mesh.connect("w"), holds))
    await holds.wait()
asyncio.run(main())
""",
    "end of the connection": """
async def work(mesh, holds):
    async with mesh.claim("job", ttl="1h"), mesh.take("q", ttl="1h"):
        holds.set(); await asyncio.sleep(600)
async def main():
    async with knhk_mesh.connect("w") as mesh:
        holds = asyncio.Event()
        main.task = asyncio.create_task(work(mesh, holds))
        await holds.wait()
asyncio.run(main())
""",
}


@pytest.mark.parametrize("name", ENDINGS)
def test_the_end_of_the_program_gives_all_back(mesh, program, name):
    mesh.add_task("q", "x", id="a", attempts=1)
    worker = program(ENDINGS[name] + "\nready()")
    assert (worker.wait(PATIENCE), worker.stderr.read()) == (0, "")
    assert_nothing_is_held(mesh)


@pytest.mark.parametrize(
    "code",
    [
        'source = tasks(connect("w"))\nfor task in source: ready(); int(task.body)',
        'with connect("w") as mesh:\n for task in tasks(mesh): ready(); int(task.body)',
    ],
)
def test_a_crash_in_the_reader_of_a_generator_costs_an_attempt(mesh, program, code):
    mesh.add_task("q", "x", id="a", attempts=1)
    assert program(GENERATOR + code).wait(PATIENCE) == 1
    assert mesh.task("q", "a").error.startswith("ValueError")


@pytest.mark.parametrize("ending", ["sys.exit(0)", "os.kill(os.getpid(), signal.SIGTERM)", "pass"])
def test_a_child_leaves_what_its_parent_holds(mesh, program, ending):
    mesh.add_task("q", "x", id="a")
    worker = program(f"""
        with connect("w") as mesh, mesh.claim("job"), mesh.take("q"):
            if child := os.fork():
                os.waitpid(child, 0); ready(); input(); mesh.status()
            else:
                with connect("child") as own:
                    own.set("from", "child")
                {ending}
    """)
    assert (state(mesh), mesh.claims()[0].state) == (("held", 1), "held")
    assert mesh.get("from") == "child"
    worker.communicate("\n", PATIENCE)
    assert (worker.returncode, state(mesh)) == (0, ("done", 1))


def test_a_child_does_not_keep_the_letter_of_its_killed_parent(mesh, program, ada):
    mesh.send("w@ada", "hello")
    reader = program("""
        async def main():
            async with knhk_mesh.connect("w") as mesh, mesh.inbox() as letters:
                await anext(letters)
                if os.fork() == 0:
                    try:
                        await mesh.get("key")
                    except RuntimeError as error:
                        assert "in the child" in str(error)
                        ready(); sys.stdin.read()
                    os._exit(0)
                await asyncio.sleep(600)
        asyncio.run(main())
    """)
    reader.kill()
    with sync.connect("w", data_dir=ada.data_dir) as other, other.inbox(wait=PATIENCE) as letters:
        assert next(letters).message == "hello"
    with pytest.raises(TypeError, match="in the child"):
        pickle.dumps(mesh)


def test_connect_works_without_a_block(ada):
    async def main():
        blocking = sync.connect("one", data_dir=ada.data_dir)
        mesh = await knhk_mesh.connect("two", data_dir=ada.data_dir)
        blocking.send("two", "hello")
        async with mesh.inbox() as letters:
            assert (await anext(letters)).message == "hello"
        with pytest.raises(AttributeError, match="await connect"):
            knhk_mesh.connect().set("k", "v")
        with pytest.raises(RuntimeError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, mesh.status())
        for _ in range(2):
            blocking.close()
            await mesh.close()

    run(main())
    eventually(lambda: ada.json("agents", "--state", "gone")["total"] == 2)


def test_bytes_are_read_back_as_bytes(ada):
    with sync.connect("w", data_dir=ada.data_dir) as mesh, mesh.inbox() as letters:
        for number, data in enumerate([b"", "é\r\n".encode(), b"\xff\0", b"x" * 40_000]):
            mesh.set("k", data)
            assert mesh.get_bytes("k") == mesh.items("k")[0].value_bytes == data
            mesh.send("w", data)
            assert next(letters).message_bytes == data
            mesh.add_task("q", data, id=str(number))
            with mesh.take("q") as attempt:
                attempt.result = attempt.body_bytes
            task = mesh.task("q", str(number))
            assert task.body_bytes == task.result_bytes == data
        assert mesh.get_bytes("absent") is None


@pytest.mark.parametrize("error", [SystemExit(0), SystemExit("bad"), pytest.fail.Exception("no")])
def test_an_exit_in_a_task_costs_an_attempt(mesh, error):
    mesh.add_task("q", "x", id="a", attempts=1)
    with pytest.raises(type(error)), mesh.take("q"):
        raise error
    assert state(mesh) == ("failed", 1)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Task.cancelling needs Python 3.11")
def test_a_cancellation_that_the_task_raises_itself_costs_an_attempt(mesh):
    mesh.add_task("q", "x", id="a", attempts=1)
    with pytest.raises(asyncio.CancelledError), mesh.take("q"):
        raise asyncio.CancelledError
    assert state(mesh) == ("failed", 1)


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        ("await asyncio.gather(leave())", ("failed", 1)),
        ("subprocess.run(['sh', '-c', 'kill -INT $PPID $$'], check=True)", ("waiting", 0)),
        ("os.wait() if os.fork() else sys.exit(0)", ("done", 1)),
    ],
)
def test_the_end_of_a_subtask_or_child_is_blamed_on_its_cause(mesh, program, work, expected):
    mesh.add_task("q", "x", id="a", attempts=1)
    worker = program(f"""
        import subprocess
        async def leave():
            sys.exit(3)
        async def main():
            parent = os.getpid()
            try:
                async with knhk_mesh.connect("w") as mesh, mesh.take("q"):
                    ready()
                    {work}
            finally:
                # Newer versions of asyncio hang by themselves if a forked child leaves a coroutine.
                if os.getpid() != parent and sys.version_info >= (3, 14):
                    os._exit(0)
        asyncio.run(main())
    """)
    worker.wait(PATIENCE)
    assert state(mesh) == expected


@pytest.mark.parametrize("kind", ["wait_for", "wait_for of gather", "timeout", "cancel"])
def test_a_timeout_of_the_worker_costs_an_attempt_and_a_cancellation_none(ada, mesh, kind):
    if kind == "timeout" and sys.version_info < (3, 11):
        pytest.skip("asyncio.timeout needs Python 3.11")
    mesh.add_task("q", "x", id="a", attempts=1)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as worker:
            holds = asyncio.Event()

            async def work():
                async with worker.take("q"):
                    holds.set()
                    await asyncio.sleep(PATIENCE)

            if kind == "timeout":
                async with asyncio.timeout(None) as timeout, worker.take("q"):
                    timeout.reschedule(0)
                    await asyncio.sleep(PATIENCE)
            working = asyncio.create_task(work())
            await holds.wait()
            if kind == "cancel":
                working.cancel()
                return await asyncio.wait([working])
            await asyncio.wait_for(working if kind == "wait_for" else asyncio.gather(working), 0.01)

    with suppress(asyncio.TimeoutError):
        run(main())
    assert state(mesh) == (("waiting", 0) if kind == "cancel" else ("failed", 1))


def test_a_task_that_a_watchdog_always_cancels_does_not_block_the_queue(ada, mesh):
    mesh.add_task("q", "x", id="a", attempts=1)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as worker:

            async def work():
                async with worker.take("q"):
                    asyncio.get_running_loop().call_later(0.2, asyncio.current_task().cancel)
                    await asyncio.sleep(PATIENCE)

            for _ in range(3):
                await asyncio.wait([asyncio.create_task(work())])

    run(main())
    assert state(mesh) == ("failed", 1)


def test_an_attempt_outlasts_its_lease_while_nobody_answers_but_not_its_limit(ada, mesh):
    mesh.add_task("q", "x", id="a", limit=5)
    with pytest.raises(Lost), mesh.take("q", ttl=1) as task:
        began = time.monotonic()
        signal_node(ada, signal.SIGSTOP)
        try:
            eventually(lambda: task.lost)
            assert time.monotonic() - began > 2
        finally:
            signal_node(ada, signal.SIGCONT)


def test_a_node_may_start_between_connect_and_its_block(machine):
    early, failing = (sync.connect(data_dir=machine.data_dir) for _ in range(2))
    with pytest.raises(knhk_mesh.MeshError, match="node"), failing:
        pass
    failing.close()
    machine.start("up", "--name", "ada", "--bind", "127.0.0.1:0")
    with early as mesh:
        mesh.set("k", "v")
    assert machine.run("get", "k").stdout.strip() == "v"


def test_a_signal_leaves_a_claim_to_a_subprocess_that_goes_on(mesh, program):
    worker = program("""
        import subprocess
        with connect("w") as mesh, mesh.claim("job", ttl="1h"):
            child = subprocess.Popen(["cat"])
            ready()
            child.wait()
    """)
    worker.terminate()
    assert worker.wait(PATIENCE) == -signal.SIGTERM
    assert [claim.state for claim in mesh.claims()] == ["held"]
