// A task that hands work to subtasks holds no slot while it waits, and pays for each once.

import { TaskFailed, WaitingForSubtasks } from "knhk-mesh";
import { assert, fails, range, scenario } from "./fixtures.js";

scenario("a tree of three levels finishes on one slot", 1, async ({ mesh }) => {
    const starts = new Map();
    async function handler({ value: path, subtasks }) {
        starts.set(path, (starts.get(path) ?? 0) + 1);
        if (path.length === 4) return 1;
        const parts = range(3).map((it) => path + it);
        return (await subtasks("q", parts)).reduce((sum, it) => sum + it);
    }

    const root = await mesh.submit("q", "r", { attempts: 1 });
    await mesh.work("q", handler, { untilEmpty: true });

    assert.equal(await root.result(), 27);
    for (const [path, count] of starts) assert.equal(count, path.length === 4 ? 1 : 2);
});

scenario("a catch keeps no parent from waiting, and calls share a wait", 1, async ({ mesh }) => {
    let number = 0;
    async function handler({ queue, subtasks }) {
        if (queue === "sub") return number++;
        const calls = [subtasks("sub", ["x", "x"]), subtasks("sub", ["x"], { batch: "again" })];
        try {
            return [await calls[0], await calls[1]].flat().sort();
        } catch {
            return "fallback";
        }
    }

    const root = await mesh.submit("q", "");
    await mesh.work(["q", "sub"], handler, { untilEmpty: true });

    assert.deepEqual(await root.result(), [0, 1, 2]);
    const { history } = await mesh.task("q", root.id);
    assert.deepEqual(
        history.map((it) => it.end),
        ["released", "done"],
    );
});

scenario("a failed subtask is thrown, or takes its place in the list", 1, async ({ mesh }) => {
    const parent = async ({ value: returnErrors, subtasks }) => {
        const results = await subtasks("sub", ["good", "bad"], { attempts: 1, returnErrors });
        return results.map((it) => it instanceof TaskFailed);
    };
    const sub = ({ value }) => (value === "bad" ? assert.fail("503") : value);
    const options = { untilEmpty: true, onError() {} };

    const strict = await mesh.submit("q", false, { attempts: 1 });
    const tolerant = await mesh.submit("q", true);
    for (const root of [strict, tolerant]) {
        await assert.rejects(mesh.take("q", parent), WaitingForSubtasks);
        assert.equal((await mesh.task("q", root.id)).waits_for, "subtasks");
    }
    await mesh.work("sub", sub, options);
    await mesh.work("q", parent, options);

    await fails(strict.result(), /503/);
    assert.deepEqual(await tolerant.result(), [false, true]);
});

scenario("a handler that asks for other items at each start fails", 1, async ({ mesh }) => {
    let starts = 0;
    const handler = ({ value, subtasks }) =>
        value === "root" && subtasks("q", [starts++], { stopIfChanged: false });

    const root = await mesh.submit("q", "root");
    await mesh.work("q", handler, { untilEmpty: true });

    await fails(root.result(), /other subtasks at each start/);
    assert.equal(starts, 3);
});
