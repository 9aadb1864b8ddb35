// Short tasks travel in lists, and calls at the same moment share a request.

import { GiveUp, MeshError } from "knhk-mesh";
import { Client } from "../dist/client.js";
import { assert, eventually, fails, range, scenario } from "./fixtures.js";

const UNTIL_EMPTY = { untilEmpty: true };
/** The lists have 1, 2, 4 and 8 tasks, so this is the third task of the fourth. */
const TENTH = "b-10";

/** Stops the client's clock and timers, so that the lengths of lists do not depend on the load. */
function stopClock(t) {
    const time = process.hrtime();
    t.mock.method(process, "hrtime", () => time);
    const { setTimeout } = globalThis;
    let endList;
    t.mock.method(globalThis, "setTimeout", (step, delay, ...rest) => {
        if (delay !== 50) return setTimeout(step, delay, ...rest);
        endList = step;
    });
    return { passSecond: () => time[0]++, runTimer: () => endList() };
}

/** Returns what counts the requests to a route from now on. */
function countRequests(t) {
    const { mock } = t.mock.method(Client.prototype, "send");
    return (route) => mock.calls.filter((it) => it.arguments[1].startsWith(`${route}/`)).length;
}

const addBatch = (mesh, count, queue = "q") => mesh.addTasks(queue, range(count), { batch: "b" });

async function states(mesh) {
    const [{ done, held, ready }] = await mesh.queues();
    return { done, held, ready };
}

scenario("short tasks share requests, unless lists are off", 1, async ({ t, mesh }) => {
    const ids = await addBatch(mesh, 200);
    await addBatch(mesh, 10, "single");
    stopClock(t);
    const requests = countRequests(t);

    assert.equal(await mesh.work("single", String, { ...UNTIL_EMPTY, lists: false }), 10);
    assert.equal(requests("lists"), 0);
    await fails(mesh.work("q", String, { lists: "no" }), TypeError);

    const calls = [];
    assert.equal(await mesh.work("q", ({ id }) => `${calls.push(id)}`, UNTIL_EMPTY), 200);
    assert.deepEqual(calls, ids);
    assert.deepEqual([requests("lists"), requests("tasks")], [9, 10]);
    const { result, attempts } = await mesh.task("q", "b-150");
    assert.deepEqual([result, attempts], ["150", 1]);
});

scenario("a slow task holds up nothing else of its list", 1, async ({ t, mesh }) => {
    await addBatch(mesh, 20);
    const clock = stopClock(t);
    async function handler({ id }) {
        if (id !== TENTH) return;
        clock.passSecond();
        clock.runTimer();
        await eventually(async () => (await states(mesh)).done === 9);
        return JSON.stringify(await states(mesh));
    }

    assert.equal(await mesh.work("q", handler, UNTIL_EMPTY), 20);
    const { result } = await mesh.task("q", TENTH);
    assert.deepEqual(JSON.parse(result), { done: 9, held: 1, ready: 10 });
    assert.equal((await mesh.task("q", "b-11")).history.length, 1);
});

scenario("each task runs once if handlers block the event loop", 1, async ({ t, ada, mesh }) => {
    const ids = await addBatch(mesh, 100);
    const clock = stopClock(t);
    const calls = [];
    function handler({ id }) {
        if (calls.push(id) % 20 === 0) clock.passSecond();
    }

    assert.equal(await mesh.work("q", handler, { ...UNTIL_EMPTY, concurrency: 3 }), 100);
    assert.deepEqual(calls.sort(), ids.sort());
    assert.deepEqual(ada.warnings, []);
});

scenario("failures, logs and long results leave a list", 1, async ({ t, mesh }) => {
    await addBatch(mesh, 40);
    stopClock(t);
    function handler({ id, stdout }) {
        if (id === TENTH) throw new GiveUp("on purpose");
        if (id === "b-20") stdout.write("noted");
        return "x".repeat(id === "b-30" ? 100_000 : 3000);
    }

    const failed = [];
    const onError = (_, task) => failed.push(task.id);
    assert.equal(await mesh.work("q", handler, { ...UNTIL_EMPTY, onError }), 39);
    assert.deepEqual(failed, [TENTH]);
    assert.equal((await mesh.logs("q", "b-20")).stdout.text, "noted");
    assert.equal((await mesh.task("q", "b-30")).result.length, 100_000);
});

for (const [how, done] of Object.entries({ drain: 10, signal: 9, close: 9 })) {
    scenario(
        `${how} keeps the results of a list, and gives the rest back`,
        1,
        async ({ t, ada, mesh }) => {
            await addBatch(mesh, 20);
            const worker = await ada.connect();
            const ending = new AbortController();
            stopClock(t);
            async function handler({ id }) {
                if (id !== TENTH) return;
                if (how === "close") await worker.close();
                ending.abort();
            }

            const working = worker.work(
                "q",
                handler,
                how === "close" ? {} : { [how]: ending.signal },
            );
            await (how === "signal" ? fails(working, { name: "AbortError" }) : working);
            assert.deepEqual(await states(mesh), { done, held: 0, ready: 20 - done });
            assert.equal((await mesh.task("q", "b-11")).fence, 0);
        },
    );
}

scenario("no call is repeated if the answer to a list is lost", 1, async ({ t, mesh }) => {
    await addBatch(mesh, 20);
    stopClock(t);
    const { send } = Client.prototype;
    let lists = 0;
    t.mock.method(Client.prototype, "send", async function (method, path, request) {
        const answer = await send.call(this, method, path, request);
        if (path === "lists/q" && ++lists === 3) throw new MeshError("timeout", "lost", "retry");
        return answer;
    });

    let calls = 0;
    assert.equal(await mesh.work("q", () => ++calls, { ...UNTIL_EMPTY, ttl: "1h" }), 20);
    assert.equal(calls, 20);
});

scenario("the results of a list that the node refuses are sent singly", 1, async ({ t, mesh }) => {
    await addBatch(mesh, 20);
    stopClock(t);
    const { send } = Client.prototype;
    let lists = 0;
    t.mock.method(Client.prototype, "send", function (method, path, request) {
        return send.call(this, method, path === "lists/q" ? `unknown/${++lists}` : path, request);
    });

    assert.equal(await mesh.work("q", String, UNTIL_EMPTY), 20);
    assert.ok(lists > 0);
    assert.deepEqual(await states(mesh), { done: 20, held: 0, ready: 0 });
});

scenario("calls at the same moment share a request, but not an error", 1, async ({ t, mesh }) => {
    const requests = countRequests(t);
    const ids = await Promise.all(range(30).map((it) => mesh.addTask("q", it)));
    assert.equal(requests("queues"), 1);
    assert.deepEqual(await Promise.all(ids.map(() => mesh.take("q", ({ id }) => id))), ids);
    assert.deepEqual([requests("lists"), requests("attempts"), requests("tasks")], [2, 0, 0]);

    await Promise.all([
        mesh.addTask("q", "x", { id: "good" }),
        fails(mesh.addTask("q", "x", { after: ["nobody"] }), "not_found"),
    ]);
    await Promise.all([
        mesh.addTask("q", "x", { id: "twice" }),
        fails(mesh.addTask("q", "y", { id: "twice" }), "conflict"),
    ]);

    let cancelling;
    const handler = async () => void (await (cancelling ??= mesh.cancelTask("q", "twice")));
    await Promise.all([mesh.take("q", handler), fails(mesh.take("q", handler), "lost")]);
    assert.equal((await mesh.task("q", "good")).state, "done");
});
