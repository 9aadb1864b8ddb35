// Agents, mail, questions, topics and traces.

import { connect, Missed, trace } from "knhk-mesh";
import {
    all,
    assert,
    boom,
    bytes,
    eventually,
    fails,
    next,
    PATIENCE,
    range,
    scenario,
    withEnvironment,
} from "./fixtures.js";

const texts = async (stream) => (await all(stream)).map((it) => it.message);

scenario("agents find each other and talk", 2, async ({ ada, bob }) => {
    const [coder, reviewer] = [
        await ada.connect("coder"),
        await bob.connect("reviewer", { skills: ["rust"] }),
    ];
    await reviewer.setState("waiting", "for code");
    await reviewer.report("tasks", 3);
    const found = await eventually(
        async () => (await coder.find({ skill: "rust", state: "waiting" })).agents[0],
    );
    assert.deepEqual([found.address, found.note], ["reviewer@bob", "for code"]);
    await coder.send(found.address, "one");
    await coder.send(found.address, "two");
    await assert.rejects(async () => {
        for await (const letter of reviewer.inbox()) if (letter.message === "two") boom();
    }, RangeError);
    const letter = await reviewer.receive();
    await reviewer.send(letter.reply_to, letter.message);
    assert.equal((await coder.receive()).message, "two");
    assert.equal(await reviewer.receive({ wait: 500 }), undefined);
    await eventually(async () => (await coder.aggregate("tasks")).sum === 3);
    await Promise.all([coder.close(), reviewer.close()]);
    await eventually(async () => (await ada.json("agents", "--state", "gone")).total === 2);
});

scenario("a question gets its answer whatever other mail comes", 2, async ({ ada, bob }) => {
    const [coder, reviewer] = [await ada.connect("coder"), await bob.connect("reviewer")];
    const letters = reviewer.inbox();
    await eventually(async () => (await coder.find()).agents.length === 2);
    const asked = Promise.all(
        ["a", bytes(255)].map((it) => coder.ask("reviewer", it, { timeout: PATIENCE })),
    );
    const questions = [await next(letters), await next(letters)];
    assert.ok(questions.every((it) => it.is_question));
    await reviewer.send("coder@ada", "other mail");
    for (const it of questions.reverse()) await reviewer.reply(it, it.message);
    assert.deepEqual(
        (await asked).map((it) => it.message),
        ["a", bytes(255)],
    );
    const letter = await coder.receive();
    assert.deepEqual([letter.message, letter.is_question], ["other mail", false]);
    await coder.reply(letter, "thanks");
    assert.equal((await next(letters)).message, "thanks");
    await fails(coder.ask("reviewer@bob", "anybody?", { timeout: 200 }), "timeout");
    await fails(coder.ask("absent@bob", "anybody?", { timeout: Infinity }), /absent/);
});

scenario("answers that do not wait arrive, and a failed one is a warning", 1, async ({ ada }) => {
    const warnings = [];
    const onWarning = (text) => warnings.push(text);
    const [asker, echo] = [await ada.connect("asker"), await ada.connect("echo", { onWarning })];
    const letters = echo.inbox();
    await asker.send("echo", "the inbox is open");
    await next(letters);

    const numbers = [...range(20)].map(String);
    const asked = Promise.all(numbers.map((it) => asker.ask("echo", it, { timeout: PATIENCE })));
    let question;
    for (let count = 0; count < numbers.length; count++) {
        question = await next(letters);
        assert.equal(await echo.reply(question, question.message, { wait: false }), true);
    }
    assert.deepEqual(
        (await asked).map((it) => it.message),
        numbers,
    );

    await echo.reply(question, "a second answer", { wait: false });
    await echo.flush();
    assert.match(warnings.join("\n"), /^an answer was not sent/);
});

scenario("two consumers share an inbox and lose nothing", 1, async ({ ada }) => {
    const [one, other] = [await ada.connect("worker"), await ada.connect("worker")];
    for (const number of range(20)) await one.send("worker@ada", number);
    for await (const letter of one.inbox()) {
        assert.equal(letter.message, "0");
        assert.deepEqual(await texts(other.inbox({ wait: 0 })), range(20).slice(1).map(String));
        break;
    }
    const again = other.inbox();
    for await (const letter of again) {
        assert.equal(letter.message, "0");
        await again.ack();
        break;
    }
    assert.deepEqual(await all(one.inbox({ wait: 0 })), []);
});

scenario("a worker gets no letter before it asks for one", 1, async ({ ada, mesh }) => {
    const worker = await ada.connect("worker");
    const [busy, asked] = [worker.inbox(), mesh.ask("worker", "first", { timeout: PATIENCE })];
    await worker.reply(await next(busy), "at work");
    await asked;
    await mesh.send("worker", "second");
    assert.equal((await worker.receive()).message, "second");
    const waiting = busy.next();
    await worker.status();
    await busy.close();
    assert.ok((await waiting).done && (await busy.next()).done);
});

scenario("a letter for a read that was aborted is not lost", 1, async ({ mesh }) => {
    const letters = mesh.inbox();
    await fails(letters.next({ signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
    for (const text of ["one", "two"]) await mesh.send(mesh.address, text);
    assert.equal((await next(letters)).message, "one");
    await letters.close();
    assert.deepEqual(await texts(mesh.inbox({ wait: 500 })), ["one", "two"]);
});

scenario("open questions leave room for other requests", 1, async ({ ada }) => {
    const mesh = await ada.connect("both");
    const asked = Promise.all(range(1100).map(() => mesh.ask("both", "?", { timeout: PATIENCE })));
    const letters = mesh.inbox();
    for (let count = 0; count < 1100; count++) await mesh.reply(await next(letters), "!");
    assert.deepEqual(new Set((await asked).map((it) => it.message)), new Set("!"));
});

scenario("an impatient asker does not end the loop that answers", 1, async ({ ada }) => {
    const [mesh, patience] = [await ada.connect("slow"), new AbortController()];
    const first = mesh.ask("slow", "first", { timeout: Infinity, signal: patience.signal });
    const letters = mesh.inbox();
    const question = await next(letters);
    patience.abort();
    await fails(first, { name: "AbortError" });
    const asked = mesh.ask("slow", "second", { timeout: PATIENCE });
    const second = await next(letters);
    assert.deepEqual(
        [await mesh.reply(question, "late"), await mesh.reply(second, "in time")],
        [false, true],
    );
    assert.equal((await asked).message, "in time");
});

scenario("an agent stays until the last program with its name ends", 1, async ({ ada, mesh }) => {
    const attached = async () =>
        (await mesh.find()).agents.filter((it) => it.state !== "gone").length;
    const [one, other] = [await ada.connect("worker"), await ada.connect("worker")];
    await other.close();
    assert.equal(await attached(), 1);
    await one[Symbol.asyncDispose]();
    await eventually(async () => (await attached()) === 0);
    await one.close();
    await fails(one.get("k"), /closed/);
});

scenario("mail to an unknown agent is sent with a warning", 1, async ({ ada }) => {
    const mesh = await ada.connect("reviewer");
    await mesh.send("reviewer@ADA", "one");
    assert.deepEqual(ada.warnings, []);
    await mesh.send("reveiwer@ada", "two");
    assert.ok(ada.hasWarned("did you mean reviewer@ada?"));
    assert.match(await ada.run("inbox", "--as", "reveiwer", "--wait"), /two/);
});

scenario("a stream over TCP outlasts a timeout, and tells of its end", 1, async ({ ada }) => {
    const { url, token } = await ada.json("page");
    await fails(connect({ url, token: "wrong" }), "unauthorized");
    const mesh = await ada.connect(undefined, { url, token, reconnect: 200 });
    const messages = await mesh.subscribe("build/*");
    await fails(messages.next({ signal: AbortSignal.timeout(1500) }), { name: "TimeoutError" });
    await mesh.publish("build/done", "green");
    assert.equal((await next(messages)).message, "green");
    await ada.run("down");
    await fails(messages.next(), "unreachable");
});

scenario("a slow reader is told what it missed", 1, async ({ mesh }) => {
    let skipped = 0;
    const strict = await mesh.subscribe("flood");
    const lenient = await mesh.subscribe("flood", { onMissed: (count) => (skipped += count) });
    // A node holds 32 MiB for a subscriber.
    for (let count = 0; count < 700; count++) await mesh.publish("flood", "x".repeat(60_000));
    await fails(all(strict), Missed);
    await mesh.publish("flood", "last");
    while ((await next(strict)).message !== "last");
    while (skipped === 0) await Promise.all([mesh.publish("flood", "more"), next(lenient)]);
});

scenario("calls in a row let a stream run, and a signal ends both", 1, async ({ mesh }) => {
    const stop = new AbortController();
    const [{ signal }, got] = [stop, []];
    const heard = await mesh.subscribe("t", { signal });
    const publishing = assert.rejects(
        async () => {
            for (let number = 0; ; number++) await mesh.publish("t", number, { signal });
        },
        { name: "AbortError" },
    );
    await assert.rejects(
        async () => {
            for await (const { message } of heard) if (got.push(message) === 500) stop.abort();
        },
        { name: "AbortError" },
    );
    await publishing;
    assert.deepEqual(got, range(500).map(String));
});

scenario(
    "messages that do not wait keep their order, and a refused one fails no other",
    1,
    async ({ ada, mesh }) => {
        const [heard, publisher] = [await mesh.subscribe("t"), await ada.connect()];
        for (const number of range(3000)) {
            await publisher.publish("t", number, { wait: false });
            if (number === 10) await publisher.publish("t", "x".repeat(70_000), { wait: false });
        }
        await publisher.publish("t", 3000);
        await fails(publisher.flush(), { code: "too_large", details: { failed: 1 } });
        await publisher.publish("t", 3001, { wait: false });
        await publisher.close();
        for (const number of range(3002)) assert.equal((await next(heard)).message, String(number));
        assert.equal(ada.hasWarned("without waiting"), 1);
    },
);

scenario("letters and tasks continue the trace of their caller", 1, async ({ t, ada }) => {
    const [ofBlock, ofSpan, ofProcess] = [1, 2, 3].map(
        (it) => `00-${"0".repeat(31)}${it}-${"0".repeat(15)}${it}-01`,
    );
    const coder = await withEnvironment({ TRACEPARENT: ofProcess }, () => ada.connect("coder"));
    await coder.send("coder", "a");
    const [, traceId, spanId] = ofSpan.split("-");
    const span = { spanContext: () => ({ traceId, spanId, traceFlags: 1 }) };
    const api = Symbol.for("opentelemetry.js.api.1");
    globalThis[api] = { context: { active: () => ({ getValue: () => span }) } };
    t.after(() => delete globalThis[api]);
    await coder.send("coder", "b");
    await trace(ofBlock, () =>
        trace(null, () => coder.send("coder", "c").then(() => coder.addTask("traced", "d"))),
    );
    for (const parent of [ofProcess, ofSpan, ofBlock])
        assert.equal((await coder.receive()).traceparent, parent);
    assert.equal(await coder.take("traced", (task) => task.traceparent), ofBlock);
    assert.throws(() => trace(`${ofBlock}\nprefer: 1`, boom), /traceparent/);
});
