// Whole jobs: order, batches, results, logs and workers.

import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { Empty, Incomplete, Lost, NewTask } from "knhk-mesh";
import {
    aborted,
    all,
    assert,
    boom,
    bytes,
    eventually,
    fails,
    next,
    nothing,
    range,
    scenario,
} from "./fixtures.js";

/** Does the tasks that are ready, and returns their ids. */
async function drain(mesh, work = (body) => body) {
    const ids = [];
    await mesh.work("q", (task) => (ids.push(task.id), work(task.body)), {
        wait: 0,
        onError: assert.ifError,
    });
    return ids;
}

scenario(
    "workers on two nodes divide tasks in the order of their dependencies",
    2,
    async ({ ada, bob, mesh }) => {
        const ids = await mesh.addTasks("q", [bytes(255), ...range(40)]);
        await mesh.addTasks("q", [new NewTask("sum", { id: "last", after: ids })]);
        const order = [];
        const work = async (machine, concurrency) =>
            (await machine.connect("worker")).work("q", (it) => (order.push(it.id), it.body), {
                untilEmpty: true,
                concurrency,
            });
        const [one, other] = await Promise.all([work(ada, 1), work(bob, 2)]);
        assert.deepEqual([one + other, order.pop(), order.sort()], [42, "last", ids.toSorted()]);
        assert.equal((await mesh.waitForTasks("q")).done, 42);
        assert.deepEqual(
            (await mesh.tasks("q")).slice(0, 2).map((it) => it.result),
            [bytes(255), "0"],
        );
    },
);

scenario("an error fails an attempt, and a cancelled task is lost", 1, async ({ mesh }) => {
    await mesh.addTask("q", "x", { id: "a", attempts: 1 });
    await fails(mesh.take("q", boom), RangeError);
    const { state, error } = await mesh.task("q", "a");
    assert.deepEqual([state, error], ["failed", "RangeError: why"]);
    await mesh.retryTask("q", "a");
    await fails(
        mesh.take("q", () => mesh.cancelTask("q", "a")),
        Lost,
    );
    await mesh.retryTask("q", "a");
    const untilTold = ({ signal }) => mesh.cancelTask("q", "a").then(() => aborted(signal));
    await fails(mesh.take("q", untilTold, { ttl: "2s" }), Lost);
    await fails(mesh.take("q", nothing, { wait: 0 }), Empty);
    assert.deepEqual([await mesh.clearQueue("q"), await mesh.queues()], [1, []]);
    await fails(mesh.results("q"), /has no tasks/);
});

scenario("a worker goes on after a failure, and drains", 1, async ({ ada, mesh }) => {
    await mesh.addTasks("q", ["bad", "lossy", "good", "last", "left"], { attempts: 1 });
    const stop = new AbortController();
    const handler = ({ body, signal }) => {
        if (body === "last") stop.abort();
        return body === "bad"
            ? boom()
            : body === "lossy"
              ? new Set()
              : { isAborted: signal.aborted };
    };
    assert.equal(await mesh.work("q", handler, { drain: stop.signal }), 2);
    const done = ["done", 1, '{"isAborted":false}'];
    assert.deepEqual(
        (await mesh.tasks("q")).map((it) => [it.state, it.attempts, it.result]),
        [["failed", 1, null], ["failed", 1, null], done, done, ["waiting", 0, null]],
    );
    assert.equal(ada.hasWarned("has failed"), 2);
    await fails(mesh.work("no such name", nothing, { concurrency: 3 }), "usage");
});

scenario("priority and delay decide the order", 1, async ({ mesh }) => {
    await mesh.addTask("q", "x", { id: "late", priority: 9, delay: "1h" });
    await mesh.addTasks("q", ["x", new NewTask("x", { priority: 5 })], {
        batch: "b",
        priority: -1,
    });
    await mesh.addTask("q", "x", { id: "usual" });
    assert.deepEqual(await drain(mesh), ["b-2", "usual", "b-1"]);
    assert.equal((await mesh.task("q", "late")).priority, 9);
    await fails(mesh.addTasks("q", "text"), TypeError);
});

scenario("a task and a program wait for a batch", 1, async ({ mesh }) => {
    const ids = await mesh.addTasks("q", range(300).values(), { batch: "part" });
    assert.deepEqual(
        ids,
        range(300).map((it) => `part-${it + 1}`),
    );
    await mesh.addTask("q", "sum", { id: "sum", after: ["part"], priority: 1 });
    await mesh.addTask("q", "other", { id: "other", delay: "1h" });
    const [counts, order] = await Promise.all([
        mesh.waitForTasks("q", { batch: "part" }),
        drain(mesh),
    ]);
    assert.deepEqual([counts.done, counts.waiting, order], [300, 0, [...ids, "sum"]]);
    assert.deepEqual(
        [...(await mesh.results("q", { batch: "part" })).values()],
        range(300).map(String),
    );
    await fails(mesh.waitForTasks("q", { batch: "prat" }), "not_found");
});

scenario("a known id with another body is a conflict", 1, async ({ mesh }) => {
    for (const size of [1, 5000, 40_000]) {
        const [q, old, fresh, rest] = [
            `q${size}`,
            "a".repeat(size),
            "b".repeat(size),
            Array(299).fill("x"),
        ];
        for (const body of [old, old]) await mesh.addTask(q, body, { id: "b-300" });
        const { details } = await fails(mesh.addTask(q, fresh, { id: "b-300" }), "conflict");
        assert.deepEqual(details.ids, ["b-300"]);
        for (const [tasks, batch] of [
            [[...rest, fresh], "b"],
            [[new NewTask(fresh, { id: "b-300" })]],
        ]) {
            await fails(mesh.addTasks(q, tasks.values(), { batch }), {
                code: "conflict",
                details: { ids: ["b-300"], added: [] },
            });
        }
        await fails(
            mesh.addTasks(
                q,
                ["x", "y"].map((it) => new NewTask(it, { id: "twice" })),
            ),
            "conflict",
        );
        assert.equal((await mesh.tasks(q)).length, 1);
        await mesh.addTasks(q, [...rest, old], { batch: "b" });
        assert.equal((await mesh.tasks(q)).length, 300);
    }
});

scenario(
    "long bodies and results reach another node, and results are whole or fail",
    2,
    async ({ bob, mesh }) => {
        const sizes = [0, 5000, 40_000, 3_000_000];
        await mesh.addTasks(
            "q",
            sizes.map((it) => "é".repeat(it)),
            { batch: "b" },
        );
        await drain(await bob.connect(), (body) => body.toUpperCase());
        const results = new Map(sizes.map((it, at) => [`b-${at + 1}`, "É".repeat(it)]));
        assert.deepEqual([await mesh.results("q"), await mesh.files()], [results, []]);
        const task = await mesh.task("q", "b-3");
        assert.deepEqual([task.body, task.result], ["é".repeat(40_000), results.get("b-3")]);
        assert.match(task.result_file, /^tasks\/q\/result-/);
        await mesh.addTask("q", "x", { id: "open" });
        const { details } = await fails(mesh.results("q"), Incomplete);
        assert.deepEqual(details, {
            results,
            missing: new Map([["open", "waiting"]]),
            forgotten: 0,
        });
    },
);

scenario(
    "a file under the name of a long body or result does not replace it",
    1,
    async ({ mesh }) => {
        await mesh.addTask("q", "b".repeat(5000), { id: "a" });
        await mesh.putFile((await mesh.tasks("q"))[0].body_file, Buffer.from("swapped"));
        assert.deepEqual(await drain(mesh), ["a"]);
        await mesh.putFile((await mesh.tasks("q"))[0].result_file, Buffer.from("swapped"));
        assert.deepEqual(await mesh.results("q"), new Map([["a", "b".repeat(5000)]]));
    },
);

scenario("history and logs tell why an attempt failed", 2, async ({ ada, bob }) => {
    const [mesh, worker] = [await ada.connect("coder"), await bob.connect("worker")];
    await mesh.addTask("q", "x", { id: "a" });
    assert.equal((await mesh.logs("q", "a")).attempt, 0);
    const failing = async ({ stdout }) => {
        for (const line of ["first\n", "second\n"]) await pipeline(Readable.from(line), stdout);
        new console.Console(stdout).log("third");
        boom();
    };
    await fails(worker.take("q", failing), RangeError);
    await worker.take("q", ({ stdout }) =>
        [Buffer.alloc(200_000, 255), "end"].forEach((it) => stdout.write(it)),
    );
    const { author, history } = await mesh.task("q", "a");
    assert.equal(author, "coder@ada");
    assert.deepEqual(
        history.map((it) => `${it.worker} ${it.end}`),
        ["worker@bob failed", "worker@bob done"],
    );
    const [first, { stdout }] = [
        await mesh.logs("q", "a", { fence: history[0].fence }),
        await mesh.logs("q", "a"),
    ];
    assert.equal(first.stdout.text, "first\nsecond\nthird\n");
    assert.match(first.stderr.text, /^RangeError: why\n +at boom/);
    assert.deepEqual(
        stdout.data.subarray(-65_003),
        Buffer.concat([Buffer.alloc(65_000, 255), Buffer.from("end")]),
    );
    assert.equal(stdout.skipped + stdout.data.length, 200_003);
});

scenario("logs are followed live through all attempts", 2, async ({ ada, bob }) => {
    const [mesh, reader] = [await ada.connect("coder"), await bob.connect()];
    await mesh.addTask("q", "x", { id: "a" });
    const chunks = await reader.followLogs("q", "a");
    const failing = async ({ stdout }) => {
        stdout.write(Buffer.from("caf\xc3", "latin1"));
        assert.equal((await next(chunks)).text, "caf");
        stdout.write(bytes(0xa9));
        assert.equal((await next(chunks)).text, "é");
        assert.deepEqual(
            (await reader.workers("q")).map((it) => [it.name, it.tasks]),
            [["coder@ada", ["a"]]],
        );
        boom();
    };
    await fails(mesh.take("q", failing), RangeError);
    await mesh.take("q", ({ stdout }) => void stdout.write("again"));
    assert.deepEqual(
        (await all(chunks)).map((it) => `${it.kind} ${it.attempt} ${it.stream}`),
        ["output 1 stderr", "attempt 2 stdout", "output 2 stdout"],
    );
});

scenario(
    "a worker that fails where others succeed tells of its pause",
    1,
    async ({ ada, mesh }) => {
        await mesh.addTasks("q", Array(200).fill("x"));
        const other = ada.spawn(["work", "q", "--", "sleep", "0.2"]);
        await eventually(async () => (await mesh.tasks("q", { state: "done" })).length);
        while (!ada.hasWarned("pauses")) {
            await fails(
                mesh.take("q", boom, { wait: "2s" }),
                (it) => it instanceof RangeError || it instanceof Empty,
            );
            assert.ok((await mesh.queues())[0].waiting);
        }
        assert.equal(ada.hasWarned("pauses"), 1);
        other.kill();
        await other.ended;
    },
);

scenario("a worker with authors takes only their tasks", 2, async ({ ada, bob }) => {
    const [mesh, other] = [await ada.connect("coder"), await bob.connect("ci")];
    await other.addTask("q", "theirs", { id: "b" });
    await mesh.addTask("q", "ours", { id: "a" });
    assert.deepEqual(await mesh.take("q", (it) => [it.id, it.author], { authors: ["ada"] }), [
        "a",
        "coder@ada",
    ]);
    await fails(mesh.take("q", nothing, { authors: ["ada"], untilEmpty: true }), Empty);
    await fails(mesh.take("q", nothing, { authors: [] }), /authors is empty/);
    const [theirs, ours] = await mesh.tasks("q");
    assert.deepEqual([theirs.state, theirs.signed_by], ["waiting", (await other.status()).node]);
    assert.equal(ours.signed_by, ours.result_signed_by);
});

scenario("results come as a stream that can be resumed", 1, async ({ mesh }) => {
    await mesh.addTasks("q", [new NewTask("late", { priority: -1 }), "a", "b"], { batch: "b" });
    const results = await mesh.followResults("q", { batch: "b", asFinished: true });
    const coming = next(results);
    await drain(mesh);
    const first = await coming;
    await results.close();
    assert.deepEqual([first.id, first.result], ["b-2", "a"]);
    const rest = await all(await mesh.followResults("q", { batch: "b", after: first.cursor }));
    assert.deepEqual(
        rest.map((it) => it.result),
        ["b", "late"],
    );
});

scenario("a stream of results has whole bodies and results", 1, async ({ mesh }) => {
    const bodies = [4096, 4097, 32_769, 300_000].map((size) => `${size}`.padEnd(size));
    await mesh.addTasks("q", bodies);
    await mesh.work("q", (task) => `${task.body}!`, { untilEmpty: true });

    const tasks = await all(await mesh.followResults("q"));
    assert.deepEqual(
        tasks.map((it) => [it.body, it.result]),
        bodies.map((it) => [it, `${it}!`]),
    );
});

scenario("a forgotten failure counts for its queue and its batch", 1, async ({ ada, mesh }) => {
    for (const batch of ["job", "sound"]) await mesh.addTasks("q", ["a", "b"], { batch });
    await mesh.cancelTask("q", "job-2");
    await drain(mesh);
    await mesh.addTasks("q", range(597).map(String), { batch: "later" });
    await ada.run("task", "cancel", "q", "--all");
    await ada.run("task", "budget", "--tasks", "600", "--force");

    assert.equal((await mesh.waitForTasks("q")).failed, 1);
    assert.equal((await mesh.waitForTasks("q", { batch: "job" })).failed, 1);
    assert.equal((await mesh.waitForTasks("q", { batch: "sound" })).failed, 0);
    await fails(mesh.results("q", { batch: "job" }), Incomplete);
    await fails(all(await mesh.followResults("q", { batch: "job" })), Incomplete);
});
