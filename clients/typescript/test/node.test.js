// How the client finds and starts its node.

import { once } from "node:events";
import * as fs from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { connect } from "knhk-mesh";
import {
    assert,
    eventually,
    fails,
    PATIENCE,
    range,
    scenario,
    withEnvironment,
} from "./fixtures.js";

async function use(options, work) {
    const mesh = await connect(options);
    return work(mesh).finally(() => mesh.close());
}

/** Runs `work` with what an MCP client or cron leaves of the environment. */
function bare({ env: { PATH, HOME, KNHK_MESH_BIND } }, work) {
    return withEnvironment({ PATH, HOME, TMPDIR: HOME, KNHK_MESH_BIND }, work);
}

for (const where of ["the default folder", "a folder that only a variable names"]) {
    scenario(`no other node stands in for the stopped one in ${where}`, 0, async ({ machine }) => {
        const ada = machine();
        if (where !== "the default folder") ada.env.XDG_DATA_HOME = `${ada.home}/data`;
        await ada.up("ada");
        await ada.run("down");
        await ada.up("customer", "--data-dir", "customer");

        const env = { ...ada.env, XDG_DATA_HOME: "" };
        await withEnvironment(env, async () => {
            await fails(connect(), "unreachable");
            assert.equal((await use({ start: true }, (it) => it.status())).name, "ada");
        });
    });
}

scenario("the only node is found", 0, async ({ machine }) => {
    const ada = machine();
    await withEnvironment(ada.env, async () => {
        await fails(connect(), "unreachable");
        ada.spawn(["dev", "--agents", "2"]);
        const { mesh } = await eventually(() => use({}, (it) => it.status()));
        assert.equal(
            mesh,
            (
                await eventually(async () =>
                    JSON.parse((await ada.attempt("-o", "json", "status")).stdout || "0"),
                )
            ).mesh,
        );
        ada.spawn(["up", "--data-dir", "other"]);
        await eventually(
            () =>
                fs.readdirSync(`${ada.home}/knhk-mesh`).filter((it) => it.endsWith(".sock"))
                    .length === 2,
        );
        await fails(connect(), "ambiguous");
        fs.chmodSync(`${ada.home}/knhk-mesh`, 0o777);
        await fails(connect(), "control_socket");
        await fails(connect({ data_dir: "other" }), /no option data_dir/);
    });
});

scenario("programs that start at once share a node", 0, async ({ machine }) => {
    const turn = (mesh) => mesh.claim("turn", () => mesh.status(), { wait: PATIENCE, lock: true });
    const found = await withEnvironment(machine().env, () =>
        Promise.all(range(3).map(() => use({ start: true }, turn))),
    );
    assert.equal(new Set(found.map((it) => it.node)).size, 1);
});

scenario("no second mesh is founded without the variables", 0, async ({ machine }) => {
    const ada = machine();
    ada.env.XDG_DATA_HOME = `${ada.home}/data`;
    await ada.up("ada");
    await ada.run("set", "plan", "x");
    for (const when of ["while it runs", "after it has stopped"]) {
        assert.equal(
            await bare(ada, () => use({ start: true }, (it) => it.get("plan"))),
            "x",
            when,
        );
        await ada.run("down");
    }
    assert.ok(!fs.existsSync(ada.dataDir));
});

scenario("a service is not started", 1, async ({ ada }) => {
    await ada.run("down");
    fs.writeFileSync(`${ada.home}/mesh.yaml`, "partition: {mode: read_only}\n");
    const service = ada.spawn(["run", "-c", "mesh.yaml"], { stdio: "pipe" });
    assert.match(String(await once(service.stderr, "data")), /ready/);
    service.kill();
    await service.ended;
    await fails(
        bare(ada, () => connect({ start: true })),
        { help: /knhk-mesh run --config=mesh.yaml/ },
    );
    assert.equal((await ada.attempt("status")).code, 3);
});

scenario("a node starts and answers in a deep folder", 0, async ({ machine }) => {
    const ada = machine();
    const dataDir = ada.home + "/project: folder".repeat(12);
    try {
        await bare(ada, () => use({ start: true, dataDir, agent: "w" }, (it) => it.set("k", "v")));
        assert.equal(await bare(ada, () => use({}, (it) => it.get("k"))), "v");
    } finally {
        await ada.run("down", "--data-dir", dataDir);
    }
});

scenario(
    "a missing command, a wrong URL and a server that is no node give errors",
    0,
    async ({ t, machine }) => {
        const ada = machine();
        await fails(
            withEnvironment({ ...ada.env, PATH: ada.home }, () => connect({ start: true })),
            /cannot be run/,
        );
        await fails(connect({ url: "127.0.0.1" }), /URL is not valid/);
        const server = createServer((_, response) => response.end("hello")).listen(0, "127.0.0.1");
        t.after(() => server.close());
        await once(server, "listening");
        const url = `http://127.0.0.1:${server.address().port}`;
        await fails(connect({ url }), /not that of a node: "hello"/);
        await fails(connect({ url, token: "a\r\nb" }), /token is not valid/);
    },
);

scenario("the package has no script that npm would run at its installation", 0, async () => {
    const { scripts } = createRequire(import.meta.url)("knhk-mesh/package.json");
    assert.deepEqual(
        Object.keys(scripts).filter((it) => /install|prepare/.test(it)),
        [],
    );
});
