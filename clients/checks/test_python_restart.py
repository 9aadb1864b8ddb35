"""A program goes on while its node restarts or crashes."""

import asyncio
import os
import signal
from collections import Counter

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import Missed
from knhk_mesh.sync import connect
from test_python import eventually, fails

# For a longer run: ONCE_WRITES=10000 make clients-test CLIENTS_ARGS="-k kills"
WRITES = int(os.environ.get("ONCE_WRITES", 1_000))
KILLS = 10


def start(machine):
    """Runs the node of `machine` again, and returns its process."""
    return machine.spawn("up")


def test_increments_and_sends_count_once_across_kills(ada, bob):
    ada.run("down")

    async def main():
        node = start(ada)
        while not ada.run("status", check=False).stdout:
            await asyncio.sleep(0.1)
        numbers = iter(range(WRITES))

        async def write(mesh):
            nonlocal node
            for number in numbers:
                both = asyncio.gather(mesh.incr("sum"), mesh.send("sink@bob", str(number)))
                if number % (WRITES // KILLS) == WRITES // KILLS // 2:
                    # The other tasks have writes at each stage between client, disk and peer.
                    node.send_signal(signal.SIGKILL)
                    node.wait()
                    node = start(ada)
                await both

        async with (
            knhk_mesh.connect("sink", data_dir=bob.data_dir) as sink,
            knhk_mesh.connect("source", data_dir=ada.data_dir, reconnect=PATIENCE) as source,
            sink.inbox() as letters,
        ):

            async def read():
                got = Counter()
                while (text := (await anext(letters)).message) != "end":
                    got[text] += 1
                return got

            reading = asyncio.create_task(read())
            await asyncio.gather(*(write(source) for _ in range(16)))
            await source.send("sink@bob", "end")
            assert await reading == Counter(map(str, range(WRITES)))
            await source.set("end", "reached")
            assert await source.get("sum") == WRITES

    asyncio.run(asyncio.wait_for(main(), 5 * PATIENCE))
    eventually(lambda: ada.json("digest") == bob.json("digest"))
    assert bob.json("get", "sum")["value"] == WRITES


def test_streams_resume_or_report_their_gap(ada, bob):
    def read_until(stream, is_last):
        """Returns the items up to the last one, and None for each gap."""
        got = []
        while not (got and got[-1] and is_last(got[-1])):
            try:
                got.append(next(stream))
            except Missed:
                got.append(None)
        return got

    with (
        connect("reader", data_dir=ada.data_dir, reconnect=PATIENCE) as reader,
        connect(data_dir=bob.data_dir) as writer,
        reader.subscribe("t") as messages,
        reader.watch("k") as changes,
        reader.inbox() as letters,
    ):
        writer.publish("t", "before")
        writer.send("reader@ada", "before")
        assert next(messages).message == next(letters).message == "before"
        ada.run("down")
        writer.publish("t", "during")
        writer.set("k/during", "v")
        writer.send("reader@ada", "during")
        ada.start("up")
        assert next(letters).message == "during"

        # Each stream is open again when it tells of its gap, or of what came meanwhile.
        for stream, name, write in [
            (messages, lambda it: it.message, lambda: writer.publish("t", "after")),
            (changes, lambda it: it.key.removeprefix("k/"), lambda: writer.set("k/after", "v")),
        ]:
            try:
                assert name(next(stream)) == "during"
            except Missed:
                pass
            write()
            got = read_until(stream, lambda it, name=name: name(it) == "after")
            assert "before" not in [name(it) for it in got if it]


def test_a_node_that_stays_away_is_reported_and_found_again(ada):
    with connect(data_dir=ada.data_dir, reconnect=0.2) as mesh, mesh.watch() as changes:
        ada.run("down")
        with fails("unreachable"):
            mesh.set("k", "v")
        with fails("unreachable"):
            next(changes)
        ada.start("up")
        mesh.set("k", "v")
        with pytest.raises(Missed):
            next(changes)
