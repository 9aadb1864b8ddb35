// Values, durations, tokens and the administration of members.

import { once } from "node:events";
import { readdirSync } from "node:fs";
import { inspect } from "node:util";
import { asBytes, connect } from "knhk-mesh";
import {
    all,
    assert,
    bytes,
    eventually,
    fails,
    next,
    nothing,
    PATIENCE,
    range,
    scenario,
} from "./fixtures.js";

scenario("keys and values come back unchanged", 1, async ({ mesh }) => {
    const changes = await mesh.watch();
    for (const data of ["..", "a/../b?c#d %41+", "12", "é\u2028\x85\n", "\ufeffa", bytes(255, 0)]) {
        await mesh.set(data, data);
        const { key, value } = await next(changes);
        assert.deepEqual([key, value, await mesh.get(data)], [data, data, data]);
    }
    await mesh.set("n/empty", "");
    await mesh.incr("n/sum", -3);
    await mesh.add("n/team", bytes(255));
    assert.deepEqual(
        (await mesh.items("n/")).map((it) => it.value),
        ["", -3, [bytes(255)]],
    );
    assert.ok((await mesh.remove("n/team", bytes(255))) && !(await mesh.remove("n/team", "eve")));
    assert.deepEqual(
        [await mesh.delete("12"), await mesh.delete("12"), await mesh.get("12")],
        [true, false, undefined],
    );
    await fails(mesh.set("n/sum", "text"), "conflict");
    for (const lossy of [undefined, new Map(), { a: Promise.resolve() }])
        await fails(mesh.set("k", lossy), TypeError);
});

scenario(
    "a counter beyond 2^53 is exact, and a text that looks like one stays",
    1,
    async ({ mesh }) => {
        await mesh.incr("big", 2n ** 60n);
        await mesh.incr("big");
        const text = '{"value":1152921504606846977}';
        await mesh.set("text", text);
        assert.deepEqual(
            (await mesh.items()).map((it) => it.value),
            [2n ** 60n + 1n, text],
        );
        await fails(mesh.incr("big", 0.5), TypeError);
    },
);

scenario("bytes are read back as bytes", 1, async ({ ada }) => {
    const mesh = await ada.connect("w");
    for (const data of [bytes(), Buffer.from("é\r\n"), bytes(255, 0), Buffer.alloc(40_000, "x")]) {
        await mesh.set("k", new Uint8Array(data));
        await mesh.send("w", data);
        const id = await mesh.addTask("q", data);
        await mesh.take("q", (it) => asBytes(it.body));
        const { body, result } = await mesh.task("q", id);
        const read = [await mesh.getBytes("k"), (await mesh.receive()).message, body, result];
        assert.deepEqual(read.map(asBytes), [data, data, data, data]);
    }
    assert.equal(await mesh.getBytes("absent"), undefined);
});

scenario("many values and messages keep their order", 1, async ({ mesh }) => {
    const messages = await mesh.subscribe("log");
    const lines = [...range(600).map(String), "\0".repeat(64_000), Buffer.alloc(64_000, 255)];
    await mesh.publishMany("log", lines);
    for (const line of lines) assert.deepEqual((await next(messages)).message, line);
    await mesh.setMany(new Map(range(600).map((it) => [`k/${1000 + it}`, it])));
    assert.deepEqual(
        (await mesh.items("k/")).map((it) => it.value),
        lines.slice(0, 600),
    );
    await mesh.incr("counter");
    const entries = [...range(300).map((it) => [`n/${it}`, "v"]), ["counter", "v"]];
    const { details } = await fails(mesh.setMany(entries), /entry 300/);
    assert.deepEqual(details.written, range((await mesh.items("n/")).length));
});

scenario(
    "many values are converted as one is, and an error counts those written",
    1,
    async ({ mesh }) => {
        await mesh.set("one", { a: 1 });
        await mesh.setMany({ many: { a: 1 } });
        assert.deepEqual([await mesh.get("one"), await mesh.get("many")], ['{"a":1}', '{"a":1}']);
        for (const size of [70_000, 600_000]) {
            const entries = [
                ...range(256).map((it) => [`k${it}`, "v"]),
                ["long", "x".repeat(size)],
            ];
            const { details } = await fails(mesh.setMany(entries), /256 entries were written/);
            assert.equal(details.index, 256);
        }
    },
);

scenario("thousands of calls share one connection and one signal", 1, async ({ t, mesh }) => {
    const warn = t.mock.method(process, "emitWarning");
    const [files, { signal }] = [readdirSync("/dev/fd").length, new AbortController()];
    await mesh.subscribe("unread");
    await mesh.publishMany("unread", Array(100).fill(Buffer.alloc(10_000)));
    await Promise.all(range(3000).map(() => mesh.incr("sum", 1, { signal })));
    assert.ok(readdirSync("/dev/fd").length <= files);
    await fails(mesh.set("k", "é".repeat(300_000)), "too_large");
    await fails(mesh.set("k".repeat(9000), "v"), "key_length");
    assert.deepEqual([await mesh.get("sum"), warn.mock.callCount()], [3000, 0]);
});

scenario("durations have units", 1, async ({ mesh }) => {
    for (const [n, ttl] of ["1h30m", "1.5 Hours", "90min", 5_400_000].entries()) {
        const [held] = await mesh.claim(`task/${n}`, () => mesh.claims(`task/${n}`), {
            ttl,
            wait: "2min",
        });
        assert.ok(5_400_000 - PATIENCE < held.left_ms && held.left_ms <= 5_401_000);
    }
    await mesh.set("k", "v", { ttl: "7d" });
    const began = performance.now();
    assert.deepEqual(await all(mesh.inbox({ wait: "1s" })), []);
    assert.ok(performance.now() - began >= 990);
    for (const ttl of ["", "soon", "30", "1h30", "1,5h", "1M", "1h1h", "-1s", -1, NaN, null]) {
        await fails(mesh.set("k", "v", { ttl }), /not a duration/);
    }
});

scenario("a token fixes the name and the rights until it is revoked", 1, async ({ ada, mesh }) => {
    const made = await mesh.createToken("linter", {
        allow: ["write:lint/*", "read:news"],
        roles: ["worker:lint"],
    });
    assert.ok(!inspect(made).includes(made.token));
    assert.deepEqual(
        (await mesh.tokens()).map((it) => [it.id, it.rights]),
        [[made.id, made.rights]],
    );
    const [task, access] = [
        await mesh.addTask("lint", "a.py"),
        { url: made.url, token: made.token },
    ];
    await fails(connect("other", access), "denied");
    const linter = await ada.connect(undefined, access);
    assert.equal(linter.address, "linter@ada");
    await linter.set("lint/state", "busy");
    await linter.take("lint", () => "fine".repeat(50_000));
    assert.deepEqual(await mesh.results("lint"), new Map([[task, "fine".repeat(50_000)]]));
    await fails(linter.setMany({ "lint/more": "1", release: "now" }), "denied");
    await fails(linter.putFile("release", Buffer.alloc(8 << 20)), "denied");
    await fails(linter.createToken("linter", { allow: ["write:*"] }), "denied");
    assert.deepEqual(
        (await mesh.items()).map((it) => [it.key, it.agent]),
        [["lint/state", "linter"]],
    );
    await fails(linter.get("release"), "denied");
    const messages = await linter.subscribe("news");
    assert.deepEqual(
        (await mesh.revokeToken("linter")).map((it) => it.id),
        [made.id],
    );
    await fails(messages.next(), "unauthorized");
});

scenario("a token without rights only looks, also on the socket", 1, async ({ ada }) => {
    await ada.run("set", "k", "v");
    const viewer = await ada.connect(undefined, {
        token: await ada.run("token", "create", "viewer"),
    });
    assert.deepEqual([viewer.address, await viewer.get("k")], ["viewer@ada", "v"]);
    assert.deepEqual((await viewer.rights()).token.rights, []);
    await fails(viewer.set("k", "w"), "denied");
});

scenario("an invitation gives only the rights that it names", 1, async ({ mesh, machine }) => {
    await fails(mesh.invite({ allow: ["read:all"] }), /is not a right/);
    for (const [options, rights] of [
        [{ allow: ["pub:ci/*"], role: "worker:lint", uses: 1 }, ["pub:ci/*", "work:lint"]],
        [{ allow: [] }, []],
    ]) {
        const joined = await machine().join(await mesh.invite(options), `m${rights.length}`);
        const member = await joined.connect();
        assert.deepEqual((await member.status()).rights, rights);
        await fails(member.set("plan", "x"), /write:plan/);
    }
});

scenario("a freeze hides what a member wrote until it is taken back", 2, async ({ bob, mesh }) => {
    await bob.run("set", "plan", "x");
    await eventually(() => mesh.get("plan"));
    const view = async () => [await mesh.get("plan"), (await mesh.status()).frozen];
    assert.deepEqual([await mesh.freeze("bob"), await mesh.freeze("bob")], [true, false]);
    assert.deepEqual(await view(), [undefined, ["bob"]]);
    assert.ok(await mesh.unfreeze("bob"));
    assert.deepEqual(await view(), ["x", []]);
});

scenario(
    "the changes of a frozen member are listed, and its claim is revoked",
    2,
    async ({ ada, bob, mesh }) => {
        await bob.run("claim", "built", "--wait", "--", "true");
        await bob.run("task", "add", "q", "x", "--id", "t");
        const holder = await bob.program(
            `await (await connect()).claim("deploy", () => (ready(), sleep(1e6)), { ttl: "1h" });`,
        );
        holder.kill("SIGKILL");
        await once(holder, "exit");
        await fails(mesh.claim("deploy", nothing), "taken");
        await mesh.freeze("bob");
        assert.deepEqual(
            (await mesh.changes("bob", { since: new Date(0) })).changes.map((it) => [
                it.action,
                it.name,
                it.task,
            ]),
            [
                ["done", "built", null],
                ["held", "deploy", null],
                ["added", "q", "t"],
            ],
        );
        assert.ok((await mesh.changes("bob", { limit: 1 })).truncated);
        assert.ok((await mesh.reopen("deploy")) && ada.hasWarned("may still be working"));
        assert.deepEqual(
            (await mesh.claims()).map((it) => it.name),
            ["built"],
        );
    },
);

scenario("a bigint keeps its digits in a value, a body and a result", 1, async ({ mesh }) => {
    const n = 2n ** 63n - 1n;
    await mesh.set("key", { n });
    assert.equal((await mesh.get("key")).trim(), `{"n":${n}}`);

    await mesh.addTask("q", [n]);
    await mesh.take("q", (task) => BigInt(task.body.trim().slice(1, -1)) + 1n);
    const [result] = (await mesh.results("q")).values();
    assert.equal(BigInt(result), n + 1n);
});

scenario("a refused value changes nothing, and a cycle is refused", 1, async ({ mesh }) => {
    await mesh.set("key", "before");
    await fails(mesh.set("key", { score: NaN }), /the field score is NaN/);
    const error = new RangeError("why");
    error.details = { error };
    await fails(mesh.set("key", { error }), /circular/);
    assert.equal(await mesh.get("key"), "before");
    await fails(mesh.set("\ud83d", "two such keys would be the same"), /half of a character/);
});

scenario("a typed array is stored as its bytes, and in JSON as a list", 1, async ({ mesh }) => {
    const vector = Float32Array.of(0.5, 2);
    await mesh.setMany({ alone: vector, inside: { vector } });
    assert.deepEqual(await mesh.getBytes("alone"), asBytes(vector));
    assert.equal(await mesh.get("inside"), '{"vector":[0.5,2]}');
});

scenario("a prefix with a star is refused", 1, async ({ mesh }) => {
    await mesh.set("notes/a", "x");
    for (const method of ["items", "watch", "files", "claims"])
        await fails(mesh[method]("notes/*"), { code: "usage", help: 'use "notes/"' });
});
