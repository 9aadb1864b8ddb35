// Tasks with the same key run one at a time, in order.

import { GiveUp } from "knhk-mesh";
import { assert, fails, PATIENCE, range, scenario } from "./fixtures.js";

scenario("a turn keeps its key through subtasks, and frees it by failing", 1, async ({ mesh }) => {
    const events = { a: [], b: [] };
    async function handler({ queue, key, value, subtasks }) {
        if (queue === "steps") return;
        events[key].push(value);
        await subtasks("steps", [value]);
        if (value === 1) throw new GiveUp("this turn fails");
    }

    const submit = (key) => range(4).map((it) => mesh.submit("q", it, { key, priority: it }));
    await Promise.all([...submit("a"), ...submit("b")]);
    await mesh.work(["q", "steps"], handler, { untilEmpty: true, concurrency: 8, onError() {} });

    const inOrder = [0, 0, 1, 1, 2, 2, 3, 3];
    assert.deepEqual(events, { a: inOrder, b: inOrder });
});

scenario("a timeout names the task that has the key", 1, async ({ mesh }) => {
    await mesh.submit("q", 1, { key: "k", id: "first" });
    const second = await mesh.submit("q", 2, { key: "k" });
    await assert.rejects(second.result({ timeout: 0 }), /waits for first, which has its key/);
});

scenario("a short call does not overtake an upload", 1, async ({ mesh }) => {
    await Promise.all([
        mesh.submit("q", "x".repeat(2_000_000), { key: "k", id: "0" }),
        mesh.addTask("q", "short", { key: "k", id: "1" }),
        mesh.addTask("q", "y".repeat(50_000), { key: "k", id: "2" }),
        mesh.submit("q", "last", { key: "k", id: "3" }),
    ]);

    const listed = (await mesh.tasks("q")).map((it) => [it.id, it.key_holder]);
    assert.deepEqual(listed, [["0", undefined], ...["1", "2", "3"].map((id) => [id, "0"])]);
    await fails(mesh.submit("q", "", { key: "two\nlines" }), /key/);
});

scenario("a cancelled turn keeps its key until its handler has returned", 1, async ({ mesh }) => {
    const first = await mesh.submit("q", "first", { key: "k" });
    const second = await mesh.submit("q", "second", { key: "k" });
    let holder;
    async function handler({ value }) {
        if (value === "second") return holder;
        await first.cancel();
        holder = (await mesh.task("q", second.id)).key_holder;
    }

    // The lease is longer than the test's patience, so only the worker can free the key in time.
    const options = { untilEmpty: true, concurrency: 2, ttl: 3 * PATIENCE, onError() {} };
    const working = mesh.work("q", handler, options);
    assert.equal(await second.result({ timeout: PATIENCE }), first.id);
    await working;
});
