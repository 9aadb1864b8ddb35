// The output of a task as a stream that resumes.

import { WaitingForSubtasks } from "knhk-mesh";
import { all, assert, fails, next, scenario } from "./fixtures.js";

const seen = (chunks) => chunks.map((it) => [it.kind, it.queue, it.text, it.reason]);

scenario("a tree resumes from each cursor at another node", 2, async ({ mesh, bob }) => {
    const turn = async (task) => {
        task.stdout.write("asking ");
        return (await task.subtasks("tools", [1]))[0];
    };
    await mesh.addTask("turns", "x", { id: "a" });
    await fails(mesh.take("turns", turn), WaitingForSubtasks);
    await mesh.take("tools", ({ stdout }) => {
        stdout.write("looking ");
        return { found: "a result, and no output" };
    });
    await mesh.take("turns", turn);

    const chunks = await all(await mesh.followLogs("turns", "a", { tree: true }));
    assert.deepEqual(seen(chunks), [
        ["output", "turns", "asking ", undefined],
        ["output", "tools", "looking ", undefined],
        ["attempt", "turns", "", "waited"],
        ["output", "turns", "asking ", undefined],
    ]);
    const other = await bob.connect();
    for (const [read, { cursor }] of chunks.entries()) {
        const rest = await all(await other.followLogs("turns", "a", { after: cursor, tree: true }));
        assert.deepEqual(seen(rest), seen(chunks.slice(read + 1)));
    }
    await fails(other.followLogs("turns", "a", { after: "7" }), (it) => it.code === "usage");
});

scenario("a long answer fits, and output beyond the limit is a gap", 1, async ({ mesh }) => {
    const kept = "é".repeat(1 << 19);
    await mesh.addTask("q", "x", { id: "a" });
    const chunks = await mesh.followLogs("q", "a");
    await mesh.take("q", async ({ stdout }) => {
        stdout.write("token");
        assert.equal((await next(chunks)).text, "token");
        stdout.write("lost");
        for (let at = 0; at < kept.length; at += 1_024) stdout.write(kept.slice(at, at + 1_024));
    });

    const [gap, ...rest] = await all(chunks);
    assert.deepEqual([gap.kind, gap.skipped], ["gap", 4]);
    assert.ok(rest.map((it) => it.text).join("") === kept);
});
