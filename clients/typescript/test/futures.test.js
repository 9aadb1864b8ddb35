// Results compose: pipelines with failures, futures, and large integers.

import { asCompleted, GiveUp, TaskFailed } from "knhk-mesh";
import { all, assert, eventually, fails, next, nothing, range, scenario } from "./fixtures.js";

function serve(mesh, queues, handler) {
    mesh.work(queues, handler, { concurrency: 4, onError: nothing }).catch(nothing);
}

function onlyOdd({ value }) {
    if (value % 2 === 0) throw new GiveUp(`${value} is even`);
    return value;
}

const shown = (outcomes) => outcomes.map((it) => (it instanceof Error ? it.constructor : it));

scenario("a failure keeps its position in a pipeline", 1, async ({ mesh }) => {
    serve(mesh, "a", onlyOdd);
    serve(mesh, "b", ({ value }) => [value]);
    for (const window of [1, 100]) {
        const options = { returnErrors: true, window };
        const got = await all(mesh.map("b", mesh.map("a", [0, 1, NaN, 3, 4], options), options));
        assert.deepEqual(shown(got), [TaskFailed, [1], TypeError, [3], TaskFailed]);
        await fails(mesh.submit("b", got[0]), TypeError);
    }
    assert.deepEqual(await mesh.tasks("b"), []);

    const strict = mesh.map("b", mesh.map("a", [1, 2], { returnErrors: true }));
    assert.deepEqual(await next(strict), [1]);
    await fails(next(strict), /2 is even/);

    await all(mesh.map("b", [1, new Error(), 3], { batch: "x", returnErrors: true }));
    assert.deepEqual(await all(mesh.map("b", [1, 2, 3], { batch: "x" })), [[1], [2], [3]]);
});

scenario("large integers arrive as they were sent", 1, async ({ mesh }) => {
    serve(mesh, "q", ({ value }) => value);
    const values = [1234567890123456789n, -1234567890123456800n, 2n ** 60n, 2 ** 60, 1e20, 1e300];
    values.push('"1234567890123456789\\', 10n ** 400n);
    assert.deepEqual(await all(mesh.map("q", [...values, { values }])), [...values, { values }]);
});

scenario("futures come as they finish, also those that share a wait", 1, async ({ mesh }) => {
    const futures = await Promise.all(range(200).map((it) => mesh.submit("q", it)));
    await fails(all(asCompleted([futures[0]], { timeout: 0 })), /is unfinished/);
    const completed = asCompleted([...futures, futures[0]]);
    for (const future of [futures[198], futures[196]]) {
        assert.equal(await future.done(), false);
        await future.cancel();
        assert.equal(await next(completed), future);
        assert.equal(await future.done(), true);
    }

    serve(mesh, "q", onlyOdd);
    assert.equal((await all(completed)).length, 198);
    const outcomes = await Promise.all(futures.map((it) => it.result().catch((error) => error)));
    const expected = range(200).map((it) => (it % 2 ? it : TaskFailed));
    assert.deepEqual(shown(outcomes), expected);
});

scenario("a map names its straggler", 1, async ({ ada, mesh }) => {
    serve(mesh, "q", async ({ value }) => {
        if (value === 0) await eventually(() => ada.hasWarned("the task b-1, which runs at"));
        return value;
    });
    assert.deepEqual(await all(mesh.map("q", range(5), { batch: "b", attempts: 1 })), range(5));
});

scenario("the advice for a cancelled future works", 1, async ({ mesh }) => {
    const future = await mesh.submit("q", "x", { id: "a" });
    await future.cancel();
    await fails(future.result(), { help: /retryTask/ });

    await mesh.retryTask("q", "a");
    await mesh.take("q", () => "ok");
    assert.equal(await future.result(), "ok");
});
