// Gets the slots of a worker back from handlers that hang. JavaScript cannot interrupt a function,
// or show where it waits, so the worker only stops waiting for it (ADR 0139).

import type { AttemptLease } from "./attempt.js";
import type { Client } from "./client.js";
import { MeshError } from "./errors.js";
import { MAX_TIMER } from "./time.js";

/** So long after its limit, a handler that ignores its signal is reported, and counts as hung. */
const [REPORT_AFTER, HUNG_AFTER] = [1000, 20_000];
/** `work` fails if so many more handlers than its concurrency hang for good. */
const SPARE_HANDLERS = 16;

export class Hangs {
    /** What ends the wait for each hung handler. */
    readonly #hung = new Set<() => void>();
    readonly #abandoned = new Set<() => void>();
    #isEnding = false;

    constructor(
        private readonly client: Client,
        private readonly concurrency: number,
    ) {}

    /** Settles like `result`, or rejects when its slot is needed. */
    guard<T>(attempt: AttemptLease, result: Promise<T>): Promise<T> {
        return new Promise((resolve, reject) => {
            const abandon = (): void => reject(new Error("the handler hangs"));
            const delay = Math.min(attempt.untilLimit + REPORT_AFTER, MAX_TIMER);
            let timer = setTimeout(() => {
                this.#warn(attempt);
                timer = setTimeout(() => this.#noteHang(abandon), HUNG_AFTER - REPORT_AFTER);
                timer.unref();
            }, delay).unref();

            void result.then(resolve, reject).then(() => {
                clearTimeout(timer);
                this.#hung.delete(abandon);
                this.#abandoned.delete(abandon);
            });
        });
    }

    /** From now on, a hung handler would only keep `work` from returning. */
    noteEnding(): void {
        this.#isEnding = true;
        this.#abandonAll();
    }

    /** Throws if too many handlers hang, each of which keeps its memory and connections. */
    checkBound(): void {
        if (this.#abandoned.size < this.concurrency + SPARE_HANDLERS) return;
        const summary = `the worker stops, because ${this.#abandoned.size} handlers hang`;
        throw new MeshError("failed", summary, "pass `task.signal` to what they await");
    }

    #warn({ id, queue }: AttemptLease): void {
        this.client.warn(
            `the handler of the task ${id} of ${queue} still runs after its time limit; ` +
                "pass `task.signal` to what it awaits, or raise the task's `limit`",
        );
    }

    /** An abandoned handler may go on beside the next one, so that is the last resort. */
    #noteHang(abandon: () => void): void {
        this.#hung.add(abandon);
        if (this.#isEnding || this.#hung.size >= this.concurrency) this.#abandonAll();
    }

    #abandonAll(): void {
        for (const abandon of this.#hung) {
            this.#abandoned.add(abandon);
            abandon();
        }
        this.#hung.clear();
    }
}
