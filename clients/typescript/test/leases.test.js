// What a program holds while it blocks, is aborted, or loses its node.

import { setImmediate } from "node:timers/promises";
import { Done, Lost, Taken } from "knhk-mesh";
import {
    aborted,
    all,
    assert,
    block,
    boom,
    eventually,
    fails,
    inHome,
    next,
    nothing,
    PATIENCE,
    range,
    scenario,
    sleep,
} from "./fixtures.js";

const ABORTED = { name: "AbortError" };
const state = (mesh) => mesh.task("q", "a").then((it) => [it.state, it.attempts]);
const add = (mesh, options) => mesh.addTask("q", "x", { id: "a", attempts: 1, ...options });

scenario("a claim is freed by an error, renewed and done", 1, async ({ mesh }) => {
    let first;
    await fails(
        mesh.claim("task", (claim) => boom((first = claim))),
        RangeError,
    );
    const work = async ({ fence }) => {
        await fails(mesh.claim("task", nothing, { wait: "12s" }), {
            name: "Taken",
            message: /held by ada/,
        });
        return fence;
    };
    assert.ok((await mesh.claim("task", work, { ttl: "10s" })) > first.fence && first.lost);
    await fails(mesh.claim("task", nothing, { wait: "1h" }), Done);
    assert.deepEqual(
        (await mesh.claims()).map((it) => it.state),
        ["done"],
    );
});

scenario(
    "paths conflict with those of the command line, and a claim is reopened",
    1,
    async ({ t, ada }) => {
        inHome(t, ada);
        const mesh = await ada.connect("coder");
        await mesh.reserve("src", async () => {
            assert.equal((await ada.attempt("reserve", "./src/a.rs", "--", "true")).code, 9);
            assert.match(
                (await fails(mesh.reserve(["docs", "src/**"], nothing), Taken)).message,
                /coder@ada/,
            );
        });
        await fails(mesh.reserve("../other", nothing), "usage");
        await mesh.claim("job", nothing, { doneFor: "1h" });
        const [{ left_ms }] = await mesh.claims();
        assert.ok(3_600_000 - PATIENCE < left_ms && left_ms <= 3_600_000);
        await fails(mesh.claim("job", nothing), Done);
        assert.deepEqual([await mesh.reopen("job"), await mesh.claims()], [true, []]);
    },
);

scenario(
    "work is told to stop before its claim expires, and is then not done",
    1,
    async ({ ada, mesh }) => {
        const told = ({ signal }) => ada.paused(() => aborted(signal));
        const asking = (claim) =>
            ada.paused(() => {
                while (!claim.lost) block(10);
            });
        for (const work of [told, asking]) {
            await fails(mesh.claim("task", work, { ttl: "3s", wait: PATIENCE }), Lost);
            await eventually(async () => (await mesh.claims()).length === 0);
        }
    },
);

scenario(
    "a blocked loop keeps its task, claim, paths, letter and agent",
    1,
    async ({ ada, mesh }) => {
        await add(mesh);
        await mesh.send("w@ada", "hello");
        const worker = await ada.program(`
    const [mesh, short] = [await connect("w"), { ttl: "8s" }];
    await mesh.inbox().next();
    const block = () => (ready(), void execFileSync("head", ["-1"], { stdio: "inherit" }));
    await mesh.take("q", () => mesh.claim("job", () => mesh.reserve("src", block, short), short), short);
  `);
        // An agent falls asleep after 15 s.
        await sleep(17_000);
        assert.deepEqual(
            (await mesh.find()).agents.map((it) => it.state),
            ["working"],
        );
        assert.equal((await ada.attempt("reserve", "src", "--", "true")).code, 9);
        assert.deepEqual(await all((await ada.connect("w")).inbox({ wait: 0 })), []);
        worker.stdin.end("\n");
        await eventually(async () => (await state(mesh))[0] !== "held");
        assert.deepEqual(
            [await state(mesh), (await mesh.claims()).map((it) => it.state)],
            [["done", 1], ["done"]],
        );
    },
);

scenario("a task that is granted while the loop is blocked is kept", 1, async ({ ada, mesh }) => {
    const worker = await ada.program(`
    const mesh = await connect();
    const working = mesh.take("q", () => "ok", { ttl: "8s" });
    await mesh.queues();
    ready();
    execFileSync("head", ["-1"], { stdio: "inherit" });
    await working;
  `);
    await add(mesh);
    await sleep(11_000);
    assert.deepEqual(await state(mesh), ["held", 1]);
    worker.stdin.end("\n");
    assert.deepEqual([await worker.ended, await state(mesh)], [0, ["done", 1]]);
});

scenario("an abort at any step leaves nothing held", 1, async ({ ada, mesh }) => {
    const worker = await ada.connect();
    await add(mesh, { attempts: 100 });
    for (const step of range(24)) {
        for (const [hold, name] of [
            [worker.claim, `job-${step}`],
            [worker.take, "q"],
        ]) {
            const stop = new AbortController();
            const holding = fails(
                hold.call(worker, name, () => stop.abort(), { ttl: "1h", signal: stop.signal }),
                ABORTED,
            );
            for (let turn = 0; turn < step ** 2; turn++) await setImmediate();
            stop.abort();
            await holding;
        }
    }
    await eventually(
        async () => (await mesh.claims()).length === 0 && (await state(mesh))[0] === "waiting",
    );
    await worker.close();
    assert.deepEqual([await mesh.claims(), (await state(mesh))[0]], [[], "waiting"]);
});

for (const how of ["abort", "close"]) {
    scenario(
        `a result is delivered despite an ${how === "abort" ? how : "early close"}`,
        1,
        async ({ ada, mesh }) => {
            const [worker, stop, result] = [
                await ada.connect(),
                new AbortController(),
                "r".repeat(100_000),
            ];
            await add(mesh);
            const work = () => {
                setImmediate().then(() => (how === "abort" ? stop.abort() : worker.close()));
                return result;
            };
            await fails(
                worker.take("q", work, { signal: stop.signal }),
                how === "abort" ? ABORTED : /closed/,
            );
            await mesh.waitForTasks("q");
            assert.deepEqual(await mesh.results("q"), new Map([["a", result]]));
        },
    );
}

scenario(
    "a timeout of the worker or an abort within the task costs an attempt",
    1,
    async ({ mesh }) => {
        await add(mesh, { attempts: 2 });
        const stop = new AbortController();
        const timeOut = () => stop.abort(new DOMException("too slow", "TimeoutError"));
        await fails(mesh.take("q", timeOut, { signal: stop.signal }), { name: "TimeoutError" });
        assert.deepEqual(await state(mesh), ["waiting", 1]);
        await fails(
            mesh.take("q", () => sleep(1, 0, { signal: AbortSignal.abort() })),
            ABORTED,
        );
        assert.deepEqual(await state(mesh), ["failed", 2]);
    },
);

scenario(
    "an abort costs no attempt, but a watchdog does not block the queue",
    1,
    async ({ mesh }) => {
        await add(mesh);
        for (const expected of [
            ["waiting", 0],
            ["waiting", 0],
            ["failed", 1],
        ]) {
            const watchdog = new AbortController();
            await fails(
                mesh.take("q", () => sleep(200).then(() => watchdog.abort()), {
                    signal: watchdog.signal,
                }),
                ABORTED,
            );
            assert.deepEqual(await state(mesh), expected);
        }
    },
);

scenario("the aborts of a task do not count against its namesake", 0, async ({ machine }) => {
    for (const name of ["ada", "bob"]) {
        const mesh = await (await machine().up(name)).connect();
        await add(mesh);
        for (let round = 0; round < 2; round += 1) {
            const watchdog = new AbortController();
            const work = () => sleep(200).then(() => watchdog.abort());
            await fails(mesh.take("q", work, { signal: watchdog.signal }), ABORTED);
            assert.deepEqual(await state(mesh), ["waiting", 0]);
        }
    }
});

scenario(
    "an attempt outlasts its lease while nobody answers, but not its limit",
    1,
    async ({ ada, mesh }) => {
        await add(mesh, { limit: "6s" });
        const work = ({ signal }) => ada.paused(() => aborted(signal));
        const began = performance.now();
        await fails(mesh.take("q", work, { ttl: "3s" }), Lost);
        assert.ok(performance.now() - began >= 5900);
    },
);

scenario("closing ends loops, stops work and gives all back", 1, async ({ ada, mesh }) => {
    const worker = await ada.connect("w");
    await add(mesh);
    const loops = [all(await worker.watch()), all(worker.inbox())];
    const holding = fails(
        worker.claim("job", ({ signal }) => aborted(signal), { ttl: "1h" }),
        /closed/,
    );
    const working = worker.work("q", ({ signal }) => aborted(signal), {
        concurrency: 3,
        ttl: "1h",
    });
    await eventually(async () => (await state(mesh))[0] === "held" && (await mesh.claims()).length);
    await worker.close();
    assert.deepEqual([await Promise.all(loops), await working], [[[], []], 0]);
    await holding;
    assert.deepEqual([await state(mesh), await mesh.claims()], [["waiting", 0], []]);
});

scenario("the letter of a killed program goes to another", 1, async ({ ada, mesh }) => {
    await mesh.send("w@ada", "hello");
    const reader = await ada.program(
        `for await (const _ of (await connect("w")).inbox()) await sleep(1e6, ready());`,
    );
    reader.kill("SIGKILL");
    assert.equal((await next((await ada.connect("w")).inbox())).message, "hello");
});
