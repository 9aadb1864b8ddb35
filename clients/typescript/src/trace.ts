// Finds the trace that a request continues (W3C Trace Context).

import { AsyncLocalStorage } from "node:async_hooks";
import { activeTraceparent, withParent } from "./otel.js";

const FORM = /^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-[!-~]{0,200})?$/;

const parents = new AsyncLocalStorage<string>();
const ofTask = new AsyncLocalStorage<string>();

/**
 * Lets the messages, questions, new tasks and writes of `work` continue this trace. With
 * OpenTelemetry, the spans that `work` starts are children of `traceparent`. Without a
 * `traceparent`, as in a letter or a task that has no trace, it only runs `work`.
 */
export function trace<T>(traceparent: string | null | undefined, work: () => T): T {
    if (traceparent == null) return work();
    if (!FORM.test(traceparent)) {
        throw new TypeError(`${JSON.stringify(traceparent)} is not a traceparent`);
    }
    return parents.run(traceparent, () => withParent(traceparent, work));
}

/** Runs background work in exactly this trace, or in none. */
export function inTrace<T>(traceparent: string | undefined, work: () => T): T {
    if (traceparent === currentTrace()) return work();
    if (traceparent === undefined) return parents.run("", work);
    return parents.run(traceparent, () => withParent(traceparent, work));
}

/** Runs the handler of a task, whose trace counts where the program names none. */
export function inTraceOfTask<T>(traceparent: string | null, work: () => T): T {
    if (traceparent === null) return work();
    return ofTask.run(traceparent, () => withParent(traceparent, work));
}

/** The variable TRACEPARENT, unless it is not valid. */
export function traceOfProcess(): string | undefined {
    const parent = process.env.TRACEPARENT?.trim() ?? "";
    return FORM.test(parent) ? parent : undefined;
}

function traceId(traceparent: string): string {
    return traceparent.slice(3, 35);
}

/** That of `trace`, or else the current span of OpenTelemetry, or else that of the task. */
export function currentTrace(): string | undefined {
    const ofBlock = parents.getStore();
    if (ofBlock === "") return undefined;

    const ofSpan = activeTraceparent();
    if (ofSpan === undefined) return ofBlock ?? ofTask.getStore();
    if (!FORM.test(ofSpan)) return ofBlock;
    // A block decides the trace. Within that trace, a span that it has started is the nearer parent.
    return ofBlock === undefined || traceId(ofBlock) === traceId(ofSpan) ? ofSpan : ofBlock;
}
