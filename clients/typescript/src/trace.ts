// Finds the trace that a request continues (W3C Trace Context).

import { AsyncLocalStorage } from "node:async_hooks";

const FORM = /^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-[!-~]{0,200})?$/;
// Where @opentelemetry/api registers itself, and where a context has its span.
const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");

interface Span {
    spanContext(): { traceId: string; spanId: string; traceFlags: number };
}
interface Api {
    context?: { active(): { getValue(key: symbol): Span | undefined } };
}

const parents = new AsyncLocalStorage<string>();
const ofTask = new AsyncLocalStorage<string>();

/**
 * Lets the messages, questions, new tasks and writes of `work` continue this trace. Without a
 * `traceparent`, as in a letter or a task that has no trace, it only runs `work`.
 */
export function trace<T>(traceparent: string | null | undefined, work: () => T): T {
    if (traceparent == null) return work();
    if (!FORM.test(traceparent)) {
        throw new TypeError(`${JSON.stringify(traceparent)} is not a traceparent`);
    }
    return parents.run(traceparent, work);
}

/** Runs background work in exactly this trace, or in none. */
export function inTrace<T>(traceparent: string | undefined, work: () => T): T {
    return traceparent === currentTrace() ? work() : parents.run(traceparent ?? "", work);
}

/** Runs the handler of a task, whose trace counts where the program names none. */
export function inTraceOfTask<T>(traceparent: string | null, work: () => T): T {
    return traceparent === null ? work() : ofTask.run(traceparent, work);
}

/** The variable TRACEPARENT, unless it is not valid. */
export function traceOfProcess(): string | undefined {
    const parent = process.env.TRACEPARENT?.trim() ?? "";
    return FORM.test(parent) ? parent : undefined;
}

/** That of `trace`, or else the current span of OpenTelemetry, or else that of the task. */
export function currentTrace(): string | undefined {
    const own = parents.getStore();
    if (own !== undefined) return own || undefined;
    const api = (globalThis as { [API]?: Api })[API];
    const span = api?.context?.active().getValue(SPAN)?.spanContext();
    if (!span || !/[^0]/.test(span.traceId)) return ofTask.getStore();
    const parent = `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
    return FORM.test(parent) ? parent : undefined;
}
