// With the SDK of OpenTelemetry, a trace goes on into handlers and `trace`, and no further.
// These nodes have no collector, so they pass on each traceparent as it came.

import * as api from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { RetryLater, trace } from "knhk-mesh";
import { assert, scenario } from "./fixtures.js";

new NodeTracerProvider().register();
const tracer = api.trace.getTracer("test");

const [FIRST, SECOND] = [1, 2].map((it) => `00-${"0".repeat(31)}${it}-${"0".repeat(15)}${it}-01`);
const UNSAMPLED = `00-${"3".repeat(32)}-${"3".repeat(16)}-00`;
// An untraced one follows each, so that a parent which stays is noticed.
const PARENTS = [FIRST, null, SECOND, FIRST, null, SECOND];
const UNTIL_EMPTY = { untilEmpty: true };

const format = ({ traceId, spanId, traceFlags }) => `00-${traceId}-${spanId}-0${traceFlags & 1}`;
const of = (span) => format(span.spanContext());

/** The parent that a new span gets. */
function parent() {
    const found = tracer.startSpan("probe").parentSpanContext;
    return found ? format(found) : null;
}

async function add(mesh, parents) {
    for (const [at, it] of parents.entries()) await trace(it, () => mesh.addTask("q", String(at)));
}

for (const lists of [true, false]) {
    scenario(`each call has its task's parent, with lists: ${lists}`, 1, async ({ t, mesh }) => {
        await add(mesh, PARENTS);
        // While the clock stands still, the lengths of lists do not depend on the load.
        const time = process.hrtime();
        t.mock.method(process, "hrtime", () => time);
        const seen = {};
        await mesh.work("q", ({ body }) => void (seen[body] = parent()), { ...UNTIL_EMPTY, lists });
        assert.deepEqual(Object.values(seen), PARENTS);
        assert.equal(parent(), null);
    });
}

scenario("calls at the same time have their own parents", 1, async ({ mesh }) => {
    await add(mesh, PARENTS);
    const [seen, waiting] = [{}, []];
    async function handler({ body }) {
        await new Promise((resume) => {
            waiting.push(resume);
            if (waiting.length >= PARENTS.length) for (const it of waiting) it();
        });
        seen[body] = parent();
    }
    await mesh.work("q", handler, { ...UNTIL_EMPTY, concurrency: PARENTS.length });
    assert.deepEqual(Object.values(seen), PARENTS);
});

scenario("a span around the worker is the parent only for untraced tasks", 1, async ({ mesh }) => {
    await add(mesh, PARENTS);
    const [seen, key, outer] = [{}, Symbol("tenant"), tracer.startSpan("worker")];
    const handler = ({ body }) =>
        void (seen[body] = [parent(), api.context.active().getValue(key)]);
    const context = api.trace.setSpan(api.ROOT_CONTEXT.setValue(key, "a"), outer);
    await api.context.with(context, () => mesh.work("q", handler, UNTIL_EMPTY));
    const expected = PARENTS.map((it) => [it ?? of(outer), "a"]);
    assert.deepEqual(Object.values(seen), expected);
});

scenario("subtasks and later attempts stay in the trace", 1, async ({ mesh }) => {
    await add(mesh, [FIRST]);
    const [starts, spans, leaves] = [[], [], []];
    async function handler(task) {
        if (task.queue === "leaves") return void leaves.push(parent());
        starts.push(parent());
        if (starts.length === 1) throw new RetryLater(0);
        return tracer.startActiveSpan("split", (span) => {
            spans.push(of(span));
            return task.subtasks("leaves", ["a", "b"]);
        });
    }
    assert.equal(await mesh.work(["q", "leaves"], handler, UNTIL_EMPTY), 3);
    assert.deepEqual(starts, [FIRST, FIRST, FIRST]);
    assert.deepEqual(leaves, [spans[0], spans[0]]);
});

scenario("an unsampled task records nothing and passes that on", 1, async ({ mesh }) => {
    await add(mesh, [UNSAMPLED]);
    const id = await mesh.take("q", () =>
        tracer.startActiveSpan("call", (span) => {
            assert.equal(span.isRecording(), false);
            return mesh.addTask("next", "x");
        }),
    );
    assert.match((await mesh.task("next", id)).traceparent, /^00-3{32}-.{16}-00$/);
});

scenario("the parent is a whole span, without the worker's tracestate", 1, async ({ mesh }) => {
    await add(mesh, [FIRST]);
    const traceState = api.createTraceState("vendor=worker");
    const own = { ...tracer.startSpan("worker").spanContext(), traceState };
    const { prototype } = api.trace.wrapSpanContext(own).constructor;
    function handler() {
        const span = api.trace.getActiveSpan();
        for (const name of Object.getOwnPropertyNames(prototype))
            assert.equal(typeof span[name], "function", name);
        assert.equal(span.spanContext().isRemote, true);
        assert.equal(tracer.startSpan("call").spanContext().traceState, undefined);
    }
    const context = api.trace.setSpanContext(api.ROOT_CONTEXT, own);
    await api.context.with(context, () => mesh.take("q", handler));
});

scenario("with `trace`, a reader continues each letter and question", 1, async ({ ada }) => {
    const expert = await ada.connect("expert");
    for (const it of PARENTS) await trace(it, () => expert.send("expert", "hello"));
    const answer = trace(SECOND, () => expert.ask("expert", "why?"));
    const seen = [];
    for await (const letter of expert.inbox()) {
        assert.equal(parent(), null);
        if (letter.is_question) {
            await trace(letter.traceparent, () => expert.reply(letter, parent()));
            break;
        }
        seen.push(trace(letter.traceparent, parent));
    }
    assert.deepEqual(seen, PARENTS);
    assert.equal((await answer).message, SECOND);
});

scenario("what a span in `trace` sends continues it within that trace", 1, async ({ mesh }) => {
    const sent = async () => (await mesh.task("q", await mesh.addTask("q", "x"))).traceparent;
    await trace(FIRST, async () => {
        await tracer.startActiveSpan("child", async (child) => {
            assert.equal(await sent(), of(child));
            assert.equal(await trace(FIRST, sent), FIRST);
            assert.equal(trace(of(child), api.trace.getActiveSpan), child);
        });
        assert.equal(await tracer.startActiveSpan("root", { root: true }, sent), FIRST);
    });
});
