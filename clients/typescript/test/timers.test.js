// The shared timers, on a simulated clock.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Deadlines, every } from "../dist/timers.js";

/** Returns what moves the clock to a time, and then returns the deadlines that are left. */
function watch(t, ...times) {
    let clock = 0;
    t.mock.timers.enable({ apis: ["setTimeout"] });
    t.mock.method(process, "hrtime", () => [0, clock * 1e6]);
    const pending = new Map();
    const deadlines = new Deadlines(() => pending.values());
    for (const deadline of times) {
        pending.set(deadline, { deadline, expire: () => pending.delete(deadline) });
        deadlines.expect(deadline);
    }
    return (time) => {
        const step = time - clock;
        clock = time;
        t.mock.timers.tick(step);
        return [...pending.keys()];
    };
}

test("deadlines expire at their times, in whatever order they were set", (t) => {
    const far = 2 ** 40;
    const left = [99, 100, 300].map(watch(t, far, 300, 100));
    assert.deepEqual(left, [[far, 300, 100], [far, 300], [far]]);
});

test("a deadline that passes in a blocked event loop is extended", (t) => {
    assert.deepEqual([1000, 2000, 6000].map(watch(t, 100)), [[100], [100], []]);
});

test("a shared interval runs and keeps the process alive until its last step stops", async () => {
    const timers = () => process.getActiveResourcesInfo().filter((it) => it === "Timeout").length;
    const before = timers();
    every(1, assert.fail)();
    assert.equal(timers(), before);
    let stop;
    const stepped = new Promise((resolve) => (stop = every(1, resolve)));
    every(1, assert.fail)();
    assert.equal(timers(), before + 1);
    await stepped;
    stop();
    assert.equal(timers(), before);
});
