// How an attempt ends without a result: cancelled, given up, or with a question.

import { GiveUp, Lost, NeedsInput, RetryLater } from "knhk-mesh";
import { aborted, assert, block, fails, PATIENCE, range, scenario } from "./fixtures.js";

/** No renewal is due within the test's patience, so none can tell of a cancellation. */
const LONG_LEASE = { ttl: 10 * PATIENCE };

scenario("cancelled handlers hear of it before a renewal, however many", 1, async ({ mesh }) => {
    const ids = await mesh.addTasks("q", range(150));
    const allRun = Promise.withResolvers();
    let running = 0;
    async function handler({ signal }) {
        if (++running === ids.length) allRun.resolve();
        await aborted(signal);
    }

    const attempts = ids.map(() => fails(mesh.take("q", handler, LONG_LEASE), Lost));
    await allRun.promise;
    await Promise.all(ids.map((id) => mesh.cancelTask("q", id)));
    const late = AbortSignal.timeout(PATIENCE);
    await Promise.race([Promise.all(attempts), aborted(late)]);
    assert.equal(late.aborted, false);
});

scenario("a handler that blocks the event loop hears of it too", 1, async ({ ada, mesh }) => {
    await mesh.addTask("q", "", { id: "a" });
    let hasHeard = false;
    function handler(task) {
        ada.spawn(["task", "cancel", "q", "a"]);
        for (const end = Date.now() + PATIENCE; !task.lost && Date.now() < end;) block(20);
        hasHeard = task.lost;
    }

    await fails(mesh.take("q", handler, LONG_LEASE), Lost);
    assert.ok(hasHeard);
});

scenario("a late yes does not approve the next question", 1, async ({ ada, mesh }) => {
    const questions = ["Refund?", "Close the account?"];
    function handler({ replies }) {
        if (replies.length < questions.length) throw new NeedsInput(questions[replies.length]);
        return replies.map((it) => it.text);
    }
    async function nextQuestion() {
        await mesh.work("q", handler, { untilEmpty: true });
        return mesh.task("q", "a");
    }

    await mesh.submit("q", "", { id: "a" });
    const refund = await nextQuestion();
    assert.equal(ada.hasWarned(`task reply q a TEXT --fence ${refund.fence}`), 1);
    await mesh.replyToTask("q", "a", "yes", { fence: refund.fence });
    const closing = await nextQuestion();

    await mesh.replyToTask("q", "a", "yes", { fence: refund.fence }).catch((it) => it);
    await fails(mesh.replyToTask("q", "a", "sure", { fence: refund.fence }), "conflict");
    await fails(mesh.replyToTask("q", "a", "yes"), "conflict");
    await mesh.replyToTask("q", "a", "no", { fence: closing.fence });
    await nextQuestion();
    assert.deepEqual(await mesh.future("q", "a").result(), ["yes", "no"]);
});

scenario("endings count inside an AggregateError, unless it has a failure", 1, async ({ mesh }) => {
    async function endWith(id, ...errors) {
        await mesh.addTask(id, "", { id, attempts: 1 });
        const handler = () => Promise.any(errors.map((it) => Promise.reject(it)));
        await assert.rejects(mesh.take(id, handler));
        return mesh.task(id, id);
    }

    const nested = new AggregateError([new NeedsInput("Refund?")]);
    assert.equal((await endWith("a", new RetryLater("1h"), nested)).question, "Refund?");
    const postponed = await endWith("b", new RetryLater(0), new RetryLater("1h"));
    assert.ok(postponed.state === "waiting" && postponed.left_ms > 1_800_000);
    assert.equal((await endWith("c", nested, new GiveUp("no"))).error, "GiveUp: no");
    const failed = await endWith("d", nested, new RangeError("why"));
    assert.equal(failed.state, "failed");
    assert.match(failed.error, /NeedsInput: Refund\?; RangeError: why/);
});

scenario("refused prompts do not pause a worker", 1, async ({ ada, mesh }) => {
    function handler({ value }) {
        if (value === "forbidden") throw new GiveUp("the provider has refused this prompt");
        return "ok";
    }

    await mesh.addTasks("q", ["hello", ...range(8).map(() => "forbidden"), "hello"]);
    // This worker has a success, beside which the leader would blame the other one.
    await mesh.take("q", handler);
    assert.equal(await mesh.work("q", handler, { untilEmpty: true, onError() {} }), 1);
    assert.equal(ada.hasWarned("pauses"), 0);
});
