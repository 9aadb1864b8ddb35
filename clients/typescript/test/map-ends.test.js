// However a `map` ends, it leaves no unfinished task. A proxy holds back the add at that moment.

import { once } from "node:events";
import { createServer } from "node:http";
import { trace } from "knhk-mesh";
import WebSocket, { WebSocketServer } from "ws";
import { all, assert, fails, nothing, scenario, sleep } from "./fixtures.js";

const [ADD, WITHDRAW] = ["POST /v1/queues/", "POST /v1/withdrawals/"];

/** Holds back the add of the item "second". Each other request waits for `before`. */
async function startProxy(t, machine) {
    const proxy = { path: `${machine.home}/proxy.sock`, before: nothing };
    const server = createServer().listen(proxy.path);
    t.after(() => server.close());
    proxy.holding = once(server, "holding");

    function dial(client) {
        const node = new WebSocket(`ws+unix:${machine.dataDir}/control.sock:/v1/connection`);
        return node.on("error", nothing).on("message", (answer) => client.send(answer));
    }

    function hold(client, request) {
        proxy.disconnect = () => client.terminate();
        proxy.deliver = async () => {
            // On the first connection, the node would refuse an id that later ones have passed.
            const node = dial(client);
            await once(node, "open");
            node.send(request);
            await once(node, "message");
        };
        server.emit("holding");
    }

    new WebSocketServer({ server }).on("connection", (client) => {
        const node = dial(client);
        let passed = once(node, "open");
        client.on("error", nothing).on("message", (request) => {
            if (!proxy.deliver && request.includes('"second"')) return hold(client, request);
            passed = passed.then(() => proxy.before(request)).then(() => node.send(request));
        });
    });
    await once(server, "listening");
    return proxy;
}

/** Declares a test that begins while the add is held. `finish` lets the program run `end`. */
function whileAdding(name, end, body) {
    scenario(name, 1, async ({ t, ada, mesh }) => {
        const proxy = await startProxy(t, ada);
        const code = `
          const [mesh, stop] = [await connect(), new AbortController()];
          const input = new Promise((go) => process.stdin.on("end", go).resume());
          // This skips the cleanup at the exit, so the map has to be complete before.
          const vanish = () => process.kill(process.pid, "SIGKILL");
          const results = mesh.map("q", ["first", "second"], { window: 1, signal: stop.signal });
          await results.next();
          ready();
          await input;
          ${end};
        `;
        const env = { ...ada.env, KNHK_MESH_CONTROL_SOCKET: proxy.path };
        const [program] = await Promise.all([ada.program(code, { env }), mesh.take("q", nothing)]);
        await proxy.holding;

        async function finish(status) {
            program.stdin.end();
            assert.equal(await program.ended, status, await program.errors);
            return program.errors;
        }
        const states = async () => (await mesh.tasks("q")).map((it) => it.state);
        await body({ ada, mesh, proxy, finish, states });
    });
}

const EXIT = "process.exit(3)";
const ENDS = [
    ["break", "await results.return(); vanish()", "SIGKILL"],
    ["an abort", "stop.abort(); await results.next().catch(vanish)", "SIGKILL"],
    ["an abort between results", "stop.abort()", 0],
    ["close", "await mesh.close(); vanish()", "SIGKILL"],
    ["a crash", "throw new RangeError()", 1],
    ["an exit", EXIT, 3],
];
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
    ENDS.push([signal, `process.kill(process.pid, "${signal}"); await sleep(1e6)`, signal]);
}

for (const [name, end, status] of ENDS) {
    whileAdding(`an add that arrives after ${name} adds nothing`, end, async (it) => {
        assert.doesNotMatch(await it.finish(status), /task cancel/);
        await it.proxy.deliver();
        assert.deepEqual(await it.states(), ["cancelled"]);
    });
}

whileAdding("an add that is answered during the exit leaves no task at all", EXIT, async (it) => {
    it.proxy.before = (request) => request.includes(ADD) && it.proxy.deliver();
    assert.equal(await it.finish(3), "");
    assert.deepEqual(await it.states(), []);
});

const TO_THE_END = "for await (const _ of results);";
whileAdding("a retried add does not bring back a finished task", TO_THE_END, async (it) => {
    it.proxy.disconnect();
    await it.mesh.take("q", nothing);
    await it.finish(0);
    await it.proxy.deliver();
    assert.deepEqual(await it.states(), ["done"]);
});

whileAdding("the exit waits for a node that answers slowly", EXIT, async (it) => {
    // The end takes at least three requests, which together exceed the limit for other leases.
    it.proxy.before = () => sleep(1500);
    await it.finish(3);
    await it.proxy.deliver();
    assert.deepEqual(await it.states(), ["cancelled"]);
});

whileAdding("without an answer, a program ends and says how to cancel", EXIT, async (it) => {
    it.proxy.before = (request) => request.includes(WITHDRAW) && new Promise(nothing);
    const errors = await it.finish(3);
    await it.proxy.deliver();
    const [, command] = errors.match(/did not answer in time; `knhk-mesh (.*)` stops them/);
    await it.ada.run(...command.split(" "));
    assert.equal((await it.states()).at(-1), "cancelled");
});

scenario("the adds of a map keep their trace and their errors", 1, async ({ ada, mesh }) => {
    const id = "0af7651916cd43dd8448eb211c80319c";
    const results = trace(`00-${id}-b7ad6b7169203331-01`, () => all(mesh.map("q", [1])));
    await mesh.take("q", (task) => task.traceparent);
    assert.match((await results)[0], new RegExp(id));
    await fails(all(mesh.map("q", [1], { attempts: 0 })), "usage");
    await fails(all(mesh.map("no name!", [1])), "usage");
    assert.deepEqual(ada.warnings, []);
});
