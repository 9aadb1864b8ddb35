// A handler that ends its process costs other tasks no attempt.

import { assert, fails, range, scenario } from "./fixtures.js";

const ends = (task) => task.history.map((it) => it.end);

const CRASHES = {
    "an unhandled rejection": [`Promise.reject(new RangeError("why"))`, 1, /RangeError: why/],
    "an uncaught exception": [`setImmediate(() => { throw new RangeError("why"); })`, 1, /why/],
    "process.exit": ["process.exit(3)", 3, /process\.exit\(3\)/],
};

/** Code that runs three tasks at a time, and `crash` once all have begun. */
const crashing = (crash, run) => `
  const mesh = await connect();
  let begun = 0;
  async function handler({ id, stdout }) {
    stdout.write(id);
    if (++begun === 3) ${crash};
    await sleep(1e6);
  }
  ready();
  await ${run};
`;
const WORK = `mesh.work("q", handler, { concurrency: 3, ttl: "1h" })`;
const TAKES = `Promise.all([1, 2, 3].map(() => mesh.take("q", handler, { ttl: "1h" })))`;

for (const [name, [crash, status, cause]] of Object.entries(CRASHES)) {
    scenario(`${name} among several tasks costs no attempt`, 1, async ({ ada, mesh }) => {
        const ids = await mesh.addTasks("q", range(3), { attempts: 1 });
        for (const run of [WORK, TAKES]) {
            const worker = await ada.program(crashing(crash, run));
            assert.equal(await worker.ended, status);

            for (const id of ids) {
                const task = await mesh.task("q", id);
                assert.deepEqual([task.state, task.attempts], ["waiting", 0]);
                assert.equal(ends(task).at(-1), "lost");
                assert.match(task.error, cause);
                const { stdout, stderr } = await mesh.logs("q", id);
                assert.equal(stdout.text, id);
                assert.match(stderr.text, cause);
            }
        }
    });
}

scenario("a task that always ends its process fails alone", 1, async ({ ada, mesh }) => {
    const bad = await mesh.submit("q", "bad", { attempts: 1 });
    const good = await mesh.submit("q", "good", { attempts: 1 });
    for (const together of [2, 2, 1]) {
        const worker = await ada.program(`
          const mesh = await connect();
          let begun = 0;
          async function handler({ value }) {
            if (++begun < ${together}) await sleep(1e6);
            if (begun === 2 || value === "bad") process.exit(3);
            begun--;
            return "ok";
          }
          ready();
          await mesh.work("q", handler, { concurrency: 2 });
        `);
        assert.equal(await worker.ended, 3);
    }

    await fails(bad.result(), /process\.exit\(3\)/);
    await mesh.work("q", () => "ok", { untilEmpty: true });
    assert.equal(await good.result(), "ok");
});

scenario("a crash in a list keeps its results, and costs no attempt", 1, async ({ ada, mesh }) => {
    await mesh.addTasks("q", range(20), { batch: "b" });
    // With a stopped clock, the lists have 1, 2, 4 and 8 tasks, whatever the load.
    const worker = await ada.program(`
      const [mesh, time, { setTimeout }] = [await connect(), process.hrtime(), globalThis];
      process.hrtime = () => time;
      globalThis.setTimeout = (step, delay, ...rest) => delay === 50 || setTimeout(step, delay, ...rest);
      function handler({ id }) {
        if (id === "b-9") Promise.reject(new RangeError("why"));
        if (id === "b-10") return sleep(1e6);
      }
      ready();
      await mesh.work("q", handler, { ttl: "1h" });
    `);
    assert.equal(await worker.ended, 1);

    const [{ done, held }] = await mesh.queues();
    assert.deepEqual([done, held, (await mesh.task("q", "b-10")).attempts], [9, 0, 0]);
});
