// The client with nodes of other releases, which are mocks.

import { readFileSync, symlinkSync } from "node:fs";
import {
    aborted,
    assert,
    eventually,
    fails,
    next,
    PACKAGE,
    scenario,
    withEnvironment,
} from "./fixtures.js";
import { error, mockNode, RELEASE } from "./mock-node.js";

const [MAJOR, MINOR] = RELEASE.split(".").map(Number);
const OLDER = "0.1.6";
const STATUS = "GET /v1/status";
const COUNTS = { name: "q", waiting: 0, ready: 0, held: 0, done: 1, failed: 0, cancelled: 0 };
const TASK = { id: "b-1", number: 1, state: "done", body: null, result: null, error: null };

async function refusal(node) {
    const flag = `--data-dir ${node.dataDir}\``;
    const help = new RegExp(`restart it.*mesh down ${flag}.*mesh up --detach ${flag}`);
    const refused = await fails(node.connect({ agent: "coder" }), { code: "older_node", help });
    assert.equal(node.connections.length, 1);
    return refused;
}

scenario("the package has the release of the workspace", 0, () => {
    const workspace = readFileSync(`${PACKAGE}/../../Cargo.toml`, "utf8");
    assert.equal(RELEASE, workspace.match(/^version = "(.*)"/m)[1]);
});

scenario("an older node is refused at once", 0, async ({ t }) => {
    for (const hasHeader of [true, false]) {
        const node = await mockNode(t, { release: OLDER, hasHeader });
        const { summary, details } = await refusal(node);
        assert.ok(summary.includes(OLDER) && summary.includes(RELEASE), summary);
        assert.deepEqual(details, { release: OLDER, needed: RELEASE });
        assert.deepEqual(node.requests, hasHeader ? [] : [STATUS]);
    }
});

scenario("the advice names no folder for the usual node", 0, async ({ t }) => {
    const node = await mockNode(t, { release: OLDER });
    symlinkSync(node.dataDir, `${node.dataDir}/knhk-mesh`);
    const connecting = withEnvironment({ XDG_DATA_HOME: node.dataDir }, () => node.connect());
    await fails(connecting, { help: /`knhk-mesh down`, then `knhk-mesh up --detach`/ });
});

scenario("a node without a long connection gets the same advice", 0, async ({ t }) => {
    const node = await mockNode(t, { hasHeader: false, hasLongConnection: false });
    assert.deepEqual((await refusal(node)).details, { release: null, needed: RELEASE });
});

scenario("a wrong path at a current node is not blamed on its release", 0, async ({ t }) => {
    const node = await mockNode(t, { hasLongConnection: false });
    await fails(node.connect(), "no_such_path");
});

scenario("other nodes are accepted and checked once", 0, async ({ t }) => {
    for (const release of [RELEASE, `${MAJOR}.${MINOR}.1000`, `${MAJOR + 1}.0.0-rc.1`]) {
        for (const hasHeader of [true, false]) {
            const node = await mockNode(t, { release, hasHeader, answers: { "GET /v1/keys": [] } });
            const mesh = await node.connect();
            assert.deepEqual([await mesh.items(), await mesh.items()], [[], []]);

            // One request for the status asks for the name of the node.
            assert.equal(node.requests.filter((it) => it === STATUS).length, hasHeader ? 1 : 2);
        }
    }
});

scenario("calls and streams fail while the node is back as an older release", 0, async ({ t }) => {
    const answers = { "GET /v1/keys": [], "GET /v1/watch": "OPEN" };
    const node = await mockNode(t, { answers, hasHeader: false });
    const mesh = await node.connect({ reconnect: "1d" });
    const changes = await mesh.watch();

    node.restartAs(OLDER);
    await fails(next(changes), "older_node");
    await Promise.all([fails(mesh.items(), "older_node"), fails(mesh.items(), "older_node")]);
    assert.ok(!node.requests.includes("GET /v1/keys"));

    node.restartAs(RELEASE);
    assert.deepEqual(await mesh.items(), []);
});

scenario("a worker does not wait for an older node", 0, async ({ t }) => {
    const node = await mockNode(t);
    const working = (await node.connect()).work("q", String);
    await eventually(() => node.requests.includes("POST /v1/attempts/q"));
    node.restartAs(OLDER);
    await fails(working, "older_node");
});

scenario("a claim says why it cannot be ended or renewed", 0, async ({ t }) => {
    const node = await mockNode(t, { answers: { "POST /v1/claims/c": { fence: 1 } } });
    const mesh = await node.connect();
    await fails(
        mesh.claim("c", () => node.restartAs(OLDER), { ttl: "1h" }),
        "older_node",
    );

    node.restartAs(RELEASE);
    async function outlast({ signal }) {
        node.restartAs(OLDER);
        await aborted(signal);
    }
    await fails(mesh.claim("c", outlast, { ttl: "6s" }), "lost");
    assert.equal(node.warnings.length, 1);
    assert.match(node.warnings[0], /^the claim c cannot be renewed.*restart it/);
});

scenario("unknown values of enumerations are passed on", 0, async ({ t }) => {
    const task = { ...TASK, state: "new", waits_for: "new", history: [{ end: "new" }] };
    const answers = {
        "GET /v1/agents": { total: 1, unanswered: 0, agents: [{ state: "new" }] },
        "GET /v1/claims": [{ state: "new" }],
        "GET /v1/tasks/q/b-1": task,
        "GET /v1/keys": error("new"),
    };
    const mesh = await (await mockNode(t, { answers })).connect();

    assert.equal((await mesh.find()).agents[0].state, "new");
    assert.equal((await mesh.claims())[0].state, "new");
    assert.deepEqual(await mesh.task("q", "b-1"), task);
    await fails(mesh.items(), "new");
});

scenario("a task in an unknown state has no result", 0, async ({ t }) => {
    const task = { ...TASK, state: "new" };
    const answers = {
        "POST /v1/queues/q": [{ id: "b-1", new: true }],
        "GET /v1/queues/q": COUNTS,
        "POST /v1/results/q": [task],
        "GET /v1/tasks": [task],
        "GET /v1/logs/q/b-1": error("not_found"),
    };
    const mesh = await (await mockNode(t, { answers })).connect();

    const future = await mesh.submit("q", "item");
    await fails(future.result(), { name: "TaskFailed", code: "new", summary: /has failed: new/ });
    const { details } = await fails(mesh.results("q"), "incomplete");
    assert.deepEqual([...details.missing], [["b-1", "new"]]);
});

scenario("the wait for a batch lists it again after its cursor is refused", 0, async ({ t }) => {
    const second = { ...TASK, id: "b-2", number: 2 };
    const running = [TASK, { ...second, state: "held" }];
    const answers = {
        "GET /v1/queues/q": COUNTS,
        "GET /v1/tasks": [running, [TASK, second], running, [TASK]].values(),
        "GET /v1/results/q": error("conflict"),
    };
    const mesh = await (await mockNode(t, { answers })).connect();

    assert.equal((await mesh.waitForTasks("q", { batch: "b" })).done, 2);
    await fails(mesh.waitForTasks("q", { batch: "b" }), /1 of the tasks of q vanished/);
});
