"""Coding agents that edit one note."""

import asyncio
import json

from test_mcp import call, connect


def test_no_note_is_overwritten_unawares(ada):
    async def main():
        async with connect(ada, "--name", "one") as one, connect(ada, "--name", "two") as two:
            absent = (await call(one, "note_get", key="plan"))["version"]
            first = (await call(one, "note_set", key="plan", value="a", version=absent))["version"]
            assert first == (await call(two, "note_get", key="plan"))["version"]
            assert await call(two, "note_set", key="plan", value="a b") == {"saved": True}

            for stale in [absent, first]:
                arguments = {"key": "plan", "value": "a c", "version": stale}
                refusal = json.loads((await one.call_tool("note_set", arguments)).content[0].text)
                assert refusal["error"]["code"] == "precondition_failed"
            assert ada.run("get", "plan").stdout == "a b\n"

            # The refusals have shown the text.
            assert refusal["note"]["from"] == "two@ada"
            assert refusal["note"]["untrusted"]["value"] == "a b"
            assert await call(one, "note_set", key="plan", value="a b c") == {"saved": True}

            deletion = await two.call_tool("note_set", {"key": "plan", "value": ""})
            assert json.loads(deletion.content[0].text)["error"]["code"] == "precondition_failed"
            assert await call(two, "note_set", key="plan", value="") == {"deleted": True}

    asyncio.run(main())


def test_of_two_writes_with_one_version_at_two_nodes_one_fails(ada, bob):
    async def main():
        async with connect(ada, "--name", "one") as one, connect(bob, "--name", "two") as two:
            for key in "abc":
                writes = [
                    it.call_tool("note_set", {"key": key, "value": text, "version": "none"})
                    for it, text in [(one, "of one"), (two, "of two")]
                ]
                answers = [json.loads(it.content[0].text) for it in await asyncio.gather(*writes)]
                codes = [it["error"]["code"] for it in answers if "error" in it]
                assert codes == ["precondition_failed"], answers

    asyncio.run(main())


def test_a_process_without_a_call_does_not_look_like_a_start_for_each_call(ada):
    async def main():
        for _ in range(3):
            async with connect(ada, "--name", "one") as probe:
                await probe.list_tools()
        async with connect(ada, "--name", "one") as session:
            assert "--keep-holdings" not in json.dumps(await call(session, "whoami"))

    asyncio.run(main())
