// The errors with which a worker says why an attempt has no result.

import type { Input } from "./data.js";
import { ms, type Duration } from "./time.js";

const MAX_DELAY = 7 * 86_400_000;
const MAX_QUESTION = 4096;

/** The end of a text, as a node accepts it. The round trip replaces half of a surrogate pair. */
export function tail(text: string): string {
    return Buffer.from(text.slice(-1000)).toString();
}

/** Ends the attempt in whose handler it is thrown. */
export abstract class Ending extends Error {
    /** Is saved first. */
    checkpoint: Input | undefined;

    /** @internal What the node is told. */
    fields: Record<string, unknown> = {};
}

/**
 * Runs the task again after `delay`, at no cost of an attempt. Without a delay, the wait begins at
 * one second and doubles each time. With `holdQueue`, the whole queue waits as long, up to ten minutes.
 */
export class RetryLater extends Ending {
    override name = "RetryLater";

    constructor(
        delay?: Duration,
        options: { holdQueue?: boolean; reason?: string; checkpoint?: Input } = {},
    ) {
        super(options.reason);
        const delay_ms = delay === undefined ? undefined : Math.min(ms(delay), MAX_DELAY);
        this.checkpoint = options.checkpoint;
        this.fields = {
            action: "retry_later",
            error: tail(this.message),
            delay_ms,
            hold_queue: options.holdQueue,
        };
    }
}

/** Fails the task at once, whatever attempts it has left. */
export class GiveUp extends Ending {
    override name = "GiveUp";

    constructor(reason = "", options?: { cause?: unknown }) {
        super(reason, options);
        this.fields = { action: "give_up", error: tail(`GiveUp: ${reason}`) };
    }
}

/** Frees the worker, and lets the task wait for a reply, which the next attempt has in `replies`. */
export class NeedsInput extends Ending {
    override name = "NeedsInput";

    constructor(question: string, options: { checkpoint?: Input } = {}) {
        super(question);
        const bytes = Buffer.from(question);
        if (bytes.length === 0 || bytes.length > MAX_QUESTION)
            throw new RangeError("a question must have 1 to 4,096 bytes");
        this.checkpoint = options.checkpoint;
        this.fields = { action: "needs_input", question: bytes.toString() };
    }
}

/** `subtasks` throws this while they are unfinished. A handler that catches it cannot undo it. */
export class WaitingForSubtasks extends Ending {
    override name = "WaitingForSubtasks";

    /** @internal */
    constructor() {
        super("the task waits for its subtasks, and starts again after them: rethrow this error");
        this.fields = { action: "await_subtasks" };
    }
}

/** `waitFor` throws this while its wait is open. A handler that catches it cannot undo it. */
export class WaitingForSignal extends Ending {
    override name = "WaitingForSignal";

    /** @internal */
    constructor() {
        super("the task waits for a signal, and starts again after it: rethrow this error");
        this.fields = { action: "await_signals" };
    }
}

/** What an `AggregateError` has collected, also in nested ones. Any other error is its only member. */
export function membersOf(error: unknown): unknown[] {
    if (!(error instanceof AggregateError) || error.errors.length === 0) return [error];
    return (error.errors as unknown[]).flatMap(membersOf);
}

/** The one of several errors that ends the attempt, or undefined if any of them is a failure. */
export function chooseEnding(errors: unknown[]): Ending | undefined {
    if (!errors.every((it) => it instanceof Ending)) return undefined;

    // The other branches raise theirs again at the next start.
    const urgent =
        errors.find((it) => it instanceof GiveUp) ?? errors.find((it) => it instanceof NeedsInput);
    if (urgent) return urgent;

    const delayOf = (it: Ending): number => Number(it.fields.delay_ms ?? 0);
    const postponements = errors.filter((it) => it instanceof RetryLater);
    return postponements.sort((a, b) => delayOf(b) - delayOf(a))[0] ?? errors[0];
}
