// Functions as tasks: `map` and `submit`, and how a worker says why it stopped.

import { GiveUp, NeedsInput, RetryLater, TaskFailed, trace } from "knhk-mesh";
import { all, assert, boom, bytes, eventually, fails, next, range, scenario } from "./fixtures.js";

const TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/** Serves the queues until the end of the test. */
function serve(mesh, queues, handler) {
    mesh.work(queues, handler, { concurrency: 4, onError: () => {} }).catch(() => {});
}

scenario("map keeps types and order, and forgets its tasks", 1, async ({ mesh }) => {
    serve(mesh, "q", (task) => task.value);
    const values = ["1", 1, bytes(49), null, "", { a: [true] }, "x".repeat(99_999), ...range(600)];
    assert.deepEqual(await all(mesh.map("q", values)), values);
    assert.deepEqual(await mesh.tasks("q"), []);
    assert.deepEqual(await (await mesh.submit("q", { a: new Float32Array([0.5]) })).result(), {
        a: [0.5],
    });
    await fails(mesh.submit("q", [NaN]), TypeError);
});

scenario("maps form a lazy pipeline, and leave nothing when abandoned", 1, async ({ mesh }) => {
    serve(mesh, ["a", "b"], ({ queue, value }) => (queue === "a" ? value + 1 : 2 * value));
    let read = 0;
    function* source() {
        for (;;) yield read++;
    }
    const first = mesh.map("a", source(), { window: 8 });
    const second = mesh.map("b", first, { window: 8 });
    for (const number of range(50)) assert.equal(await next(second), 2 * (number + 1));
    await second.return();
    await first.return();
    assert(read <= 50 + 2 * 8 + 2);
    assert.deepEqual([await mesh.tasks("a"), await mesh.tasks("b")], [[], []]);
});

scenario("a second run of a batch does only what has failed", 1, async ({ mesh }) => {
    const calls = [];
    serve(mesh, "q", function flaky({ value }) {
        if (calls.push(value) <= 3 && value === 1) throw new RangeError("why");
        return value;
    });
    const options = { batch: "b", attempts: 1 };
    const [, failure] = await all(mesh.map("q", range(3), { ...options, returnErrors: true }));
    assert(failure instanceof TaskFailed);
    assert.match(failure.details.traceback, /RangeError: why\n.*flaky/);
    assert.deepEqual(await all(mesh.map("q", range(3), options)), range(3));
    await fails(all(mesh.map("q", ["other"], options)), "conflict");
    assert.deepEqual(calls.sort(), [0, 1, 1, 2]);
});

scenario("a corrected item replaces only a task without a result", 1, async ({ mesh }) => {
    const calls = [];
    serve(mesh, "q", ({ value }) => {
        calls.push(value);
        if (value === "bad") throw new GiveUp("too long");
        return value;
    });
    await all(mesh.map("q", ["a", "bad", "c"], { batch: "b", returnErrors: true }));
    await fails(all(mesh.map("q", ["a", "c", "d"], { batch: "b" })), /b-3 with another item/);
    const corrected = ["a", "good", "c"];
    assert.deepEqual(await all(mesh.map("q", corrected, { batch: "b" })), corrected);
    assert.deepEqual(calls.sort(), ["a", "bad", "c", "good"]);
});

scenario("a timeout names its cause", 1, async ({ mesh }) => {
    const future = await mesh.submit("q", 1);
    await fails(future.result({ timeout: 1000 }), /no worker serves the queue q/);
    await fails(all(mesh.map("q", [1], { timeout: 1000 })), "timeout");
    assert.equal((await mesh.throttle("q", { concurrency: 0 })).throttle.concurrency, 0);
    await fails(mesh.waitForTasks("q", { timeout: 0 }), /is paused/);
    await future.cancel();
    await fails(future.result(), "cancelled");
});

scenario("a worker retries later, asks, and gives up", 1, async ({ ada, mesh }) => {
    const future = await trace(TRACE, () => mesh.submit("q", "v2", { id: "a", attempts: 1 }));
    const hopeless = await mesh.submit("q", "bad");
    const handler = async ({ value, checkpoint, replies }) => {
        if (value === "bad") throw new GiveUp("hopeless");
        if (checkpoint === undefined) throw new RetryLater(0, { checkpoint: { step: 1 } });
        if (replies.length === 0) throw new NeedsInput("Deploy?");
        await mesh.addTask("children", "x", { id: "child" });
        return [checkpoint, replies[0].text];
    };
    assert.equal(await mesh.work("q", handler, { untilEmpty: true }), 0);
    assert.equal(ada.hasWarned('a asks "Deploy?"'), 1);
    await fails(hopeless.result(), /GiveUp: hopeless/);
    assert.equal((await mesh.task("q", hopeless.id)).attempts, 1);
    await mesh.replyToTask("q", "a", "yes");
    assert.equal(await mesh.work("q", handler, { untilEmpty: true }), 1);
    assert.deepEqual(await future.result(), [{ step: 1 }, "yes"]);
    assert.match((await mesh.task("children", "child")).traceparent, /0af7651916cd43dd/);
});

scenario(
    "the task of a killed worker is free long before its lease ends",
    1,
    async ({ ada, mesh }) => {
        const future = await mesh.submit("q", 7);
        const child = await ada.program(`
      await (await connect()).work("q", () => (ready(), sleep(1e9)), { ttl: "25m" });
    `);
        child.kill("SIGKILL");
        serve(mesh, "q", ({ value }) => value + 1);
        assert.equal(await future.result(), 8);
    },
);

scenario("a program that ends in a map cancels its tasks", 1, async ({ ada, mesh }) => {
    const started = ada.program(`
      const mesh = await connect();
      for await (const result of mesh.map("q", Array(1000).keys())) process.exit(ready() && result);
    `);
    await mesh.take("q", () => 0);
    assert.equal(await (await started).ended, 0);
    assert.deepEqual(await mesh.tasks("q"), []);
});

for (const [what, bad] of [
    ["a failed task", "fails"],
    ["an item that cannot be sent", NaN],
]) {
    scenario(`after ${what}, a second run gets the other results`, 1, async ({ mesh }) => {
        const calls = [];
        serve(mesh, "q", async ({ value }) => {
            if (value !== "fails") return calls.push(value) && value;
            await eventually(async () => (await mesh.tasks("q", { state: "done" })).length === 29);
            throw new GiveUp("why");
        });
        const error = await fails(all(mesh.map("q", range(30).with(20, bad))), /pass batch/);
        const { batch } = error.details;
        assert.ok(error.stack.includes(batch));

        assert.deepEqual(await all(mesh.map("q", range(30), { batch })), range(30));
        assert.deepEqual(
            calls.sort((a, b) => a - b),
            range(30),
        );
    });
}

scenario("results also stay after a timeout or an error of the items", 1, async ({ mesh }) => {
    serve(mesh, "q", ({ value }) => value);
    function* broken() {
        yield "a";
        boom();
    }
    const { stack } = await fails(all(mesh.map("q", broken())), { message: "why" });
    const [, batch] = stack.match(/pass batch: "(.*)"/);
    assert.deepEqual([...(await mesh.results("q", { batch })).values()], ["a"]);

    const { details } = await fails(all(mesh.map("idle", ["b"], { timeout: 0 })), "timeout");
    assert.equal((await mesh.task("idle", `${details.batch}-1`)).state, "cancelled");
});

scenario("a failed map cancels what is unfinished", 1, async ({ mesh }) => {
    const failing = fails(all(mesh.map("q", range(3), { attempts: 1 })), TaskFailed);
    await mesh.take("q", () => "kept");
    await fails(mesh.take("q", boom), RangeError);
    await failing;
    assert.deepEqual(
        (await mesh.tasks("q")).map((it) => it.state),
        ["done", "failed", "cancelled"],
    );
});

scenario("a long map keeps only one window of its old results", 1, async ({ mesh }) => {
    serve(mesh, "q", ({ value }) => value);
    const results = mesh.map("q", range(40), { window: 4 });
    for (const number of range(40)) assert.equal(await next(results), number);
    await eventually(async () => (await mesh.tasks("q")).length === 4);
    await results.return();
    assert.deepEqual(await mesh.tasks("q"), []);
});
