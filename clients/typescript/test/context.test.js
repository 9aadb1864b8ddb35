// A handler gets the AsyncLocalStorage context of the caller of `work`, and none of earlier tasks.

import { assert, range, scenario } from "./fixtures.js";

const PAUSES = { "at once": "", "after an await": "await sleep(1);" };

// Each case has its own process, so that no earlier use of a store affects it.
for (const [when, pause] of Object.entries(PAUSES)) {
    for (const outer of [undefined, "caller"]) {
        const name = `a store that a task enters ${when} stays its own, with ${outer ?? "none"} outside`;
        scenario(name, 1, async ({ ada, mesh }) => {
            await mesh.addTasks("q", range(50));
            const worker = await ada.program(`
              const { AsyncLocalStorage } = await import("node:async_hooks");
              const [mesh, tenant, seen] = [await connect(), new AsyncLocalStorage(), new Set()];
              async function handler({ id }) {
                seen.add(tenant.getStore() ?? "none");
                ${pause}
                tenant.enterWith(id);
                await null;
                if (tenant.getStore() !== id) seen.add("lost");
              }
              const work = () => mesh.work("q", handler, { concurrency: 4, untilEmpty: true });
              ready();
              await ${outer ? `tenant.run("${outer}", work)` : "work()"};
              console.error([...seen].join());
            `);
            assert.equal(await worker.errors, `${outer ?? "none"}\n`);
        });
    }
}
