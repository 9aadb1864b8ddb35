// A program goes on while its node restarts, stalls or crashes.

import { Missed } from "knhk-mesh";
import { assert, block, eventually, fails, next, PATIENCE, range, scenario } from "./fixtures.js";

// For a longer run: ONCE_WRITES=10000 make typescript-test TYPESCRIPT_TESTS=restart
const WRITES = Number(process.env.ONCE_WRITES ?? 1000);
const KILLS = 10;

scenario("increments and sends count once across ten kills", 2, async ({ ada, bob }) => {
    await ada.run("down");
    let [node, kills, taken] = [ada.spawn(["up"]), 0, 0];
    const source = await eventually(() => ada.connect("source", { reconnect: PATIENCE }));
    const sink = await bob.connect("sink");

    async function write() {
        for (let number; (number = taken++) < WRITES;) {
            const both = Promise.all([source.incr("sum"), source.send("sink@bob", number)]);
            if (number % (WRITES / KILLS) === WRITES / KILLS / 2) {
                // The other loops have writes at each stage between client, disk and peer.
                node.kill("SIGKILL");
                assert.equal(await node.ended, "SIGKILL");
                [node, kills] = [ada.spawn(["up"]), kills + 1];
            }
            await both;
        }
    }

    async function read() {
        const got = [];
        for await (const { message } of sink.inbox()) {
            if (message === "end") return got.sort((a, b) => a - b);
            got.push(Number(message));
        }
    }

    const reading = read();
    await Promise.all(range(16).map(write));
    await source.send("sink@bob", "end");
    assert.deepEqual(await reading, range(WRITES));
    assert.deepEqual([await source.get("sum"), kills], [WRITES, KILLS]);
    await source.set("end", "reached");
    await eventually(async () => (await ada.run("digest")) === (await bob.run("digest")));
    assert.equal(await sink.get("sum"), WRITES);
});

scenario("streams resume or report their gap", 2, async ({ ada, bob }) => {
    const [reader, writer] = [
        await ada.connect("reader", { reconnect: PATIENCE }),
        await bob.connect(),
    ];
    const [messages, changes, letters] = [
        await reader.subscribe("t"),
        await reader.watch("k"),
        reader.inbox(),
    ];
    const write = async (text) => {
        await writer.publish("t", text);
        await writer.set(`k/${text}`, text);
        await writer.send("reader@ada", text);
    };
    const read = (stream) =>
        next(stream).then(
            (it) => it.message ?? it.value,
            (error) => (error instanceof Missed ? "gap" : Promise.reject(error)),
        );
    await write("before");
    for (const stream of [messages, changes, letters]) assert.equal(await read(stream), "before");
    await ada.run("down");
    await write("during");
    await ada.start("up");
    assert.equal(await read(letters), "during");
    // Each stream is open again when it tells of its gap, or of what came meanwhile.
    for (const stream of [messages, changes]) assert.match(await read(stream), /during|gap/);
    await write("after");
    for (const stream of [messages, changes]) {
        for (let text; (text = await read(stream)) !== "after";) assert.notEqual(text, "before");
    }
});

scenario("a node that stays away is reported, and found again", 1, async ({ ada }) => {
    const mesh = await ada.connect(undefined, { reconnect: 200 });
    const changes = await mesh.watch();
    await ada.run("down");
    await fails(mesh.set("k", "v"), "unreachable");
    await fails(changes.next(), "unreachable");
    await ada.start("up");
    await mesh.set("k", "v");
    await fails(changes.next(), Missed);
});

scenario("an agent and its claim outlast a restart of the node", 1, async ({ ada }) => {
    const mesh = await ada.connect("coder", { skills: ["rust"], reconnect: PATIENCE });
    const work = async () => {
        await mesh.setState("working");
        await ada.run("down");
        await ada.start("up");
        await eventually(async () => (await mesh.find({ skill: "rust", state: "working" })).total);
    };
    await mesh.claim("task", work, { ttl: "10m" });
    assert.equal((await mesh.claims())[0].state, "done");
});

scenario(
    "a crash ends a call that waits, and a publish is not repeated",
    1,
    async ({ ada, mesh }) => {
        const impatient = await ada.connect(undefined, { reconnect: 0 });
        await ada.paused(async () => {
            const calls = [
                fails(impatient.get("key"), "unreachable"),
                fails(mesh.publish("t", "x"), /may still have had/),
            ];
            ada.signal("SIGKILL");
            await Promise.all(calls);
        });
    },
);

scenario(
    "each call ends at its own deadline, which a blocked loop does not use up",
    1,
    async ({ ada, mesh }) => {
        const patient = await ada.paused(async () => {
            const late = [200, 100].map((time) =>
                mesh.get("key", { signal: AbortSignal.timeout(time) }),
            );
            await Promise.all([
                ...late.map((it) => fails(it, { name: "TimeoutError" })),
                fails(mesh.get("key"), "timeout"),
            ]);
            return { call: mesh.get("key") };
        });
        block(11_000);
        assert.equal(await patient.call, undefined);
    },
);

scenario("a result is delivered after an outage that outlasts the lease", 1, async ({ ada }) => {
    const mesh = await ada.connect(undefined, { reconnect: PATIENCE });
    await mesh.addTask("q", "x", { id: "a", attempts: 1 });
    const restarted = eventually(() => ada.hasWarned("without its lease")).then(() =>
        ada.start("up"),
    );
    const work = async (task) => {
        task.stdout.write("before");
        await ada.run("down");
        return "ok";
    };
    await Promise.all([mesh.take("q", work, { ttl: "2s" }), restarted]);
    assert.deepEqual(await mesh.results("q"), new Map([["a", "ok"]]));
    assert.equal((await mesh.logs("q", "a")).stdout.text, "before");
});
