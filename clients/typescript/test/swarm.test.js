// Agents that fail, outlast their node, and edit one value.

import { assert, eventually, fails, next, PATIENCE, range, scenario } from "./fixtures.js";

scenario("updates at two nodes lose no edit", 2, async ({ ada, bob }) => {
    const meshes = [await ada.connect(), await bob.connect()];
    const append = async (agent) => {
        for (const number of range(10))
            await meshes[agent % 2].update(
                "plan",
                async (plan = "") => `${plan} ${agent}-${number}`,
            );
    };
    await Promise.all(range(4).map(append));

    const entries = (await meshes[1].update("plan", (plan) => plan)).trim().split(" ");
    const wanted = range(4).flatMap((agent) => range(10).map((number) => `${agent}-${number}`));
    assert.deepEqual(entries.sort(), wanted);
});

scenario("an update of JSON gets what the last one has returned", 1, async ({ ada }) => {
    const warnings = [];
    const mesh = await ada.connect("lead", { onWarning: (text) => warnings.push(text) });
    const json = { json: true };
    for (const count of [1, 2, 3])
        assert.equal(await mesh.update("n", (n = 0) => n + 1, json), count);
    await mesh.update("text", () => "12", json);
    assert.deepEqual(await mesh.update("text", (it) => [it], json), ["12"]);
    assert.deepEqual(warnings, []);

    await mesh.set("prose", "no JSON");
    await assert.rejects(
        mesh.update("prose", () => 1, json),
        /prose is not JSON/,
    );
    await fails(
        mesh.update("prose", () => [1], { wait: "5s" }),
        /json: true/,
    );
    assert.equal(await mesh.get("prose"), "no JSON");
});

scenario(
    "an update that fails frees its lock, and a plain write repeats one",
    1,
    async ({ ada }) => {
        const mesh = await ada.connect();
        await assert.rejects(
            mesh.update("plan", () => undefined),
            TypeError,
        );
        await assert.rejects(
            mesh.update("plan", () => Promise.reject(new RangeError())),
            RangeError,
        );

        const edit = async (plan) => {
            if (plan === undefined) await mesh.set("plan", "plain");
            return `it was ${plan}`;
        };
        assert.equal(await mesh.update("plan", edit), "it was plain");
    },
);

scenario("a conditional write needs the current version", 1, async ({ ada }) => {
    const mesh = await ada.connect();
    assert.equal(await mesh.item("plan"), undefined);
    await mesh.set("plan", "first", { ifAbsent: true });
    const { version } = await mesh.item("plan");
    await mesh.set("plan", "second", { ifVersion: version });

    await fails(mesh.set("plan", "third", { ifVersion: version }), "precondition_failed");
    await fails(mesh.set("plan", "third", { ifAbsent: true }), "precondition_failed");
    await fails(mesh.delete("plan", { ifVersion: version }), "precondition_failed");
    const second = await mesh.item("plan");
    assert.equal(second.value, "second");
    assert.equal(await mesh.delete("plan", { ifVersion: second.version }), true);
});

scenario("an agent keeps its number through a restart of its node", 2, async ({ ada, bob }) => {
    const [lead, coder] = [
        await ada.connect(),
        await bob.connect("coder", { reconnect: PATIENCE }),
    ];
    await coder.report("tokens", 700);
    await bob.run("down");
    await bob.start("up");
    await coder.report("calls", 2);
    await eventually(async () => (await lead.aggregate("calls")).sum === 2);
    await eventually(async () => (await lead.aggregate("tokens")).sum === 700);
});

scenario("a letter at which its reader keeps failing returns to its sender", 1, async ({ ada }) => {
    const [lead, parser] = [await ada.connect("lead"), await ada.connect("parser")];
    for (const text of ["one", "two", "prose", "three"]) await lead.send("parser@ada", text);

    const seen = [];
    for (let start = 0; start < 4; start++) {
        const letters = parser.inbox({ maxDeliveries: 2 });
        for await (const { message, deliveries } of letters) {
            seen.push(`${message} ${deliveries}`);
            if (message !== "prose") await letters.ack();
            if (message !== "one") break;
        }
    }
    assert.deepEqual(seen, ["one 1", "two 1", "prose 1", "prose 2", "three 1"]);

    const notices = lead.inbox();
    assert.match((await next(notices)).message, /did not finish it in 2 deliveries: prose$/);
    await notices.close();
});
