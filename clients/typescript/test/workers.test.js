// A worker outlasts its handler and its node.

import { assert, eventually, fails, scenario } from "./fixtures.js";

scenario("other tasks go on after a handler hangs", 1, async ({ ada, mesh }) => {
    const hung = await mesh.submit("q", "hang", { limit: "1s", attempts: 1 });
    const good = await mesh.submit("q", "good");
    const child = await ada.program(`
      const mesh = await connect();
      ready();
      const handler = ({ value }) => (value === "hang" ? new Promise(() => {}) : value);
      await mesh.work("q", handler, { untilEmpty: true });
      await mesh.close();
    `);
    await fails(hung.result(), /time limit/);
    assert.equal(await child.ended, 0);
    assert.equal(await good.result(), "good");
});

scenario("a worker waits for its node, unless it has a time to reconnect", 1, async ({ ada }) => {
    const patient = await ada.connect("patient", { reconnect: undefined });
    const hasty = await ada.connect("hasty", { reconnect: 100 });
    const drain = new AbortController();
    const working = patient.work("q", ({ value }) => value + 1, { drain: drain.signal });
    await ada.run("down");
    await fails(hasty.work("q", String), "unreachable");

    await eventually(() => ada.hasWarned("waits for its node"));
    await ada.run("up", "--detach");
    assert.equal(await (await patient.submit("q", 1)).result(), 2);
    drain.abort();
    assert.equal(await working, 1);
});
