"""Questions, several consumers, batches, and many calls on one connection."""

import asyncio
import os
import socket
import sys
import threading
from types import SimpleNamespace

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import MeshError
from knhk_mesh._websocket import WebSocket
from knhk_mesh.sync import connect
from test_python import eventually, fails


def run(work):
    return asyncio.run(asyncio.wait_for(work, PATIENCE))


def test_a_question_gets_its_answer_whatever_other_mail_comes(ada, bob):
    async def main():
        async with (
            knhk_mesh.connect("coder", data_dir=ada.data_dir) as coder,
            knhk_mesh.connect("reviewer", data_dir=bob.data_dir) as reviewer,
            reviewer.inbox() as letters,
        ):
            while len((await coder.find()).agents) < 2:
                await asyncio.sleep(0.1)
            asked = [asyncio.create_task(coder.ask("reviewer", text)) for text in ("a", b"\xff")]
            questions = [await anext(letters), await anext(letters)]
            assert all(question.is_question for question in questions)
            await reviewer.send("coder@ada", "other mail")
            for question in reversed(questions):
                await reviewer.reply(question, question.message * 2)
            assert [answer.message for answer in await asyncio.gather(*asked)] == [
                "aa",
                b"\xff\xff",
            ]

            async with coder.inbox() as mail:
                letter = await anext(mail)
                assert (letter.message, letter.is_question) == ("other mail", False)
                await coder.reply(letter, "thanks")
            assert (await anext(letters)).message == "thanks"
            with fails("timeout"):
                await coder.ask("reviewer@bob", "anybody?", timeout=0.2)
            with pytest.raises(MeshError) as nobody:
                await coder.ask("absent@bob", "anybody?", timeout=10 * PATIENCE)
            assert "absent" in nobody.value.message

    run(main())


def test_two_consumers_share_an_inbox_and_lose_nothing(ada):
    async def main():
        async with (
            knhk_mesh.connect("worker", data_dir=ada.data_dir) as one,
            knhk_mesh.connect("worker", data_dir=ada.data_dir) as other,
        ):
            for number in range(20):
                await one.send("worker@ada", str(number))
            async with other.inbox(wait=0) as rest:
                with pytest.raises(KeyError):
                    async with one.inbox() as failing:
                        assert (await anext(failing)).message == "0"
                        read = [(await anext(rest)).message for _ in range(19)]
                        raise KeyError
                assert read == [str(number) for number in range(1, 20)]
            async with other.inbox() as again:
                assert (await anext(again)).message == "0"
            async with one.inbox(wait=0) as empty:
                assert [letter async for letter in empty] == []

    run(main())


def test_a_worker_gets_no_letter_before_it_asks_for_one(ada):
    async def main():
        async with (
            knhk_mesh.connect("worker", data_dir=ada.data_dir) as worker,
            knhk_mesh.connect(data_dir=ada.data_dir) as boss,
        ):
            async with worker.inbox() as busy:
                asked = asyncio.create_task(boss.ask("worker", "first"))
                await worker.reply(await anext(busy), "at work")
                await asked
                await boss.send("worker", "second")
                async with worker.inbox() as idle:
                    assert (await anext(idle)).message == "second"
                waiting = asyncio.create_task(anext(busy))
                await worker.status()
            for read in (waiting, anext(busy)):
                with fails("unreachable"):
                    await read

    run(main())


def test_open_questions_leave_room_for_other_requests(ada):
    async def main():
        async with knhk_mesh.connect("both", data_dir=ada.data_dir) as mesh:
            asked = [asyncio.create_task(mesh.ask("both", "?", PATIENCE)) for _ in range(1_100)]
            async with mesh.inbox() as letters:
                for _ in asked:
                    await mesh.reply(await anext(letters), "!")
            assert {answer.message for answer in await asyncio.gather(*asked)} == {"!"}

    run(main())


def test_many_values_and_messages_keep_their_order(ada):
    with connect(data_dir=ada.data_dir) as mesh, mesh.subscribe("log") as messages:
        lines = [str(number) for number in range(600)] + ["\0" * 64_000, b"\xff" * 64_000]
        mesh.publish_many("log", lines)
        assert [next(messages).message for _ in lines] == lines
        mesh.set_many({f"k/{number:03}": str(number) for number in range(600)})
        assert [item.value for item in mesh.items("k/")] == lines[:600]
        mesh.incr("counter")
        with pytest.raises(MeshError, match="entry 300") as refused:
            mesh.set_many([(f"n/{number}", "v") for number in range(300)] + [("counter", "v")])
        assert refused.value.details["written"] == list(range(len(mesh.items("n/"))))


def test_thousands_of_calls_share_one_connection(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            files = len(os.listdir("/dev/fd"))
            async with mesh.subscribe("unread"):
                await mesh.publish_many("unread", [b"x" * 10_000] * 100)
                await asyncio.gather(*(mesh.incr("sum") for _ in range(3_000)))
                assert len(os.listdir("/dev/fd")) == files
            for too_much in [mesh.set("k", b"x" * 600_000), mesh.set("k" * 9_000, "v")]:
                with pytest.raises(MeshError):
                    await too_much
            return await mesh.get("sum")

    assert run(main()) == 3_000


def test_frames_are_read_however_they_are_cut():
    async def main():
        got = []
        reader = WebSocket(got.append, lambda: None)
        long = bytes(range(256)) * 300
        data = b"HTTP/1.1 101 Switching\r\n\r\n" + b"\x81\x02hi" + b"\x01\x01a\x80\x01b"
        data += b"\x81\x7e\x01\x00" + long[:256] + b"\x81\x7f" + len(long).to_bytes(8, "big") + long
        for at in range(len(data)):
            reader.get_buffer(1)[0] = data[at]
            reader.buffer_updated(1)
        assert got == [b"hi", b"ab", long[:256], long]

    run(main())


def test_a_server_that_is_no_node_gives_an_error():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer():
            with server.accept()[0] as client:
                client.recv(4096)
                client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello")

        threading.Thread(target=answer).start()
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(MeshError, match="not that of a node"), connect(url=url):
            pass


def test_an_agent_stays_until_the_last_program_with_its_name_ends(ada):
    with connect(data_dir=ada.data_dir) as observer:

        def attached():
            return [one.address for one in observer.find().agents if one.state != "gone"]

        with connect("worker", data_dir=ada.data_dir):
            with connect("worker", data_dir=ada.data_dir):
                pass
            assert attached() == ["worker@ada"]
        eventually(lambda: attached() == [])


def test_an_impatient_asker_does_not_end_the_loop_that_answers(ada):
    async def main():
        async with knhk_mesh.connect("slow", data_dir=ada.data_dir) as mesh, mesh.inbox() as inbox:
            asked = asyncio.create_task(mesh.ask("slow", "first", timeout=None))
            question = await anext(inbox)
            asked.cancel()
            await asyncio.wait([asked])
            asked = asyncio.create_task(mesh.ask("slow", "second"))
            second = await anext(inbox)
            assert not await mesh.reply(question, "late")
            assert await mesh.reply(second, "in time")
            return (await asked).message

    assert run(main()) == "in time"


def test_many_values_are_converted_as_one_is_and_an_error_counts_those_written(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        mesh.set("one", {"a": 1})
        mesh.set_many({"many": {"a": 1}})
        assert mesh.get("many") == mesh.get("one") == '{"a":1}'
        for size in (70_000, 600_000):
            with pytest.raises(MeshError, match="256 entries were written") as refused:
                mesh.set_many([(f"k{i}", "v") for i in range(256)] + [("long", "x" * size)])
            assert refused.value.details["index"] == 256


def test_a_child_process_is_told_to_connect_by_itself(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        if (child := os.fork()) == 0:
            try:
                mesh.get("key")
            except RuntimeError as error:
                os._exit(0 if "in the child" in str(error) else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert mesh.get("key") is None


def test_letters_and_tasks_continue_the_trace_of_their_caller(ada, monkeypatch):
    of_block, of_span, of_process = (f"00-{it:032x}-{it:016x}-01" for it in (1, 2, 3))
    context = SimpleNamespace(is_valid=False, trace_id=2, span_id=2, trace_flags=1)
    span = SimpleNamespace(get_span_context=lambda: context)
    monkeypatch.setitem(
        sys.modules, "opentelemetry.trace", SimpleNamespace(get_current_span=lambda: span)
    )
    monkeypatch.setenv("TRACEPARENT", of_process)
    with connect("coder", data_dir=ada.data_dir) as coder, coder.inbox() as letters:
        coder.send("coder", "a")
        context.is_valid = True
        coder.send("coder", "b")
        with knhk_mesh.trace(of_block), knhk_mesh.trace(None):
            coder.send("coder", "c")
            coder.add_task("traced", "d")
        assert [next(letters).traceparent for _ in "abc"] == [of_process, of_span, of_block]
        with coder.take("traced") as task:
            assert task.traceparent == of_block
    with pytest.raises(ValueError, match="traceparent"), knhk_mesh.trace(f"{of_block}\nprefer: 1"):
        pass
