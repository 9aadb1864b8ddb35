// A handler that blocks the event loop costs other tasks no attempt.

import { assert, eventually, range, scenario } from "./fixtures.js";

/** Blocks the event loop of a program until the test writes a line. */
const BLOCK = `(ready(), execFileSync("head", ["-1"], { stdio: "inherit" }))`;

const hasEnd = (task, end) => task.history?.some((it) => it.end === end);

const IDLE_SLOTS = {
    "after a lease": [{ ttl: "6s" }, {}],
    "long before their limits": [{ ttl: "1h" }, { limit: "20s" }],
};

for (const [when, [options, limit]] of Object.entries(IDLE_SLOTS)) {
    scenario(`a blocked worker gives unbegun tasks back ${when}`, 1, async ({ ada, mesh }) => {
        await mesh.addTask("q", "bad", { id: "bad" });
        const worker = await ada.program(`
          const [mesh, calls] = [await connect(), []];
          async function handler({ id }) {
            if (id !== "bad") return void calls.push(id);
            await mesh.queues();
            ${BLOCK};
          }
          await mesh.work("q", handler, { ...${JSON.stringify(options)}, concurrency: 3, untilEmpty: true });
          console.error(calls.sort().join());
        `);
        const ids = await mesh.addTasks("q", range(4), { batch: "b", attempts: 1, ...limit });
        const read = () => Promise.all(ids.map((id) => mesh.task("q", id)));
        await eventually(async () => {
            const tasks = await read();
            const isWaiting = tasks.every((it) => it.state === "waiting");
            return isWaiting && tasks.some((it) => hasEnd(it, "released"));
        });

        worker.stdin.end("\n");
        assert.equal(await worker.ended, 0);
        const [warning, calls] = (await worker.errors).trimEnd().split("\n");
        assert.match(warning, /the event loop is blocked/);
        assert.equal(calls, ids.join());
        for (const task of await read()) assert.deepEqual([task.state, task.attempts], ["done", 1]);
    });
}

scenario("`take` does not run a task that was given back", 1, async ({ ada, mesh }) => {
    const worker = await ada.program(`
      const mesh = await connect();
      const taking = mesh.take("q", ({ id }) => id);
      await mesh.queues();
      ${BLOCK};
      console.error(await taking);
    `);
    await mesh.addTask("q", "x", { id: "first", attempts: 1, limit: "20s" });
    await eventually(async () => hasEnd(await mesh.task("q", "first"), "released"));
    await mesh.take("q", () => "elsewhere");
    await mesh.addTask("q", "x", { id: "second" });

    worker.stdin.end("\n");
    assert.match(await worker.errors, /\nsecond\n$/);
});

scenario("tasks beside a blocking call are lost, and do not time out", 1, async ({ ada, mesh }) => {
    const ids = await mesh.addTasks("q", range(3), { attempts: 1, limit: "12s" });
    const worker = await ada.program(`
      const mesh = await connect();
      let begun = 0;
      async function handler({ signal }) {
        if (++begun < 3) await sleep(1e6, 0, { signal });
        if (begun === 3) ${BLOCK};
      }
      await mesh.work("q", handler, { concurrency: 3, untilEmpty: true, ttl: "1h" });
    `);
    for (const id of ids) {
        await eventually(async () => (await mesh.task("q", id)).state !== "held");
        const task = await mesh.task("q", id);
        assert.deepEqual([task.state, task.attempts], ["waiting", 0]);
        assert.match(task.error, /event loop was blocked/);
    }

    worker.stdin.end("\n");
    assert.equal(await worker.ended, 0);
    assert.match(await worker.errors, /3 running tasks of q return/);
    for (const id of ids) {
        const task = await mesh.task("q", id);
        assert.deepEqual([task.state, task.attempts], ["done", 1]);
    }
});

scenario("a call that blocks alone reaches its time limit", 1, async ({ ada, mesh }) => {
    await mesh.addTask("q", "x", { id: "a", attempts: 1, limit: "5s" });
    await ada.program(`await (await connect()).work("q", () => ${BLOCK}, { concurrency: 2 });`);
    await eventually(async () => (await mesh.task("q", "a")).state === "failed");
    assert.match((await mesh.task("q", "a")).error, /time limit/);
});
