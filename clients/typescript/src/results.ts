// The finished tasks of a queue as a stream.

import type { Client, Query } from "./client.js";
import { escape, type Wire } from "./data.js";
import { Incomplete, MeshError } from "./errors.js";
import type { Task } from "./models.js";
import { loadWhole } from "./payloads.js";
import { Reader } from "./streams.js";
import type { Abortable } from "./time.js";

export interface ResultOptions extends Abortable {
    /** Only the tasks of this batch. */
    batch?: string;
    /** Tasks come as they finish, and not in the order of their adding. */
    asFinished?: boolean;
    /** The `cursor` of the last task that was read. */
    after?: string;
}

/** A task that is done, failed or cancelled. Pass `cursor` as `after` to go on behind it. */
export type FinishedTask = Task & { cursor: string };

/** Waits for the next finished tasks, also while the leaders are absent. */
export function resultPage(
    client: Client,
    queue: string,
    query: Query,
    signal: AbortSignal | undefined,
): Promise<Wire["Results"]> {
    return client.wait(`results/${escape(queue)}`, query, signal);
}

/** Reads until no task is unfinished. */
export class ResultFollower extends Reader<FinishedTask> {
    readonly #closing = new AbortController();
    readonly #query: Query;
    readonly #isResumed: boolean;
    #found: Wire["Finished"][] = [];
    #isLast = false;
    #missed = 0;
    #count = 0;

    constructor(
        client: Client,
        private readonly queue: string,
        { batch, asFinished, after, signal }: ResultOptions,
    ) {
        super(client, signal);
        this.#query = { batch, as_finished: asFinished, after, bodies: true };
        this.#isResumed = after !== undefined;
    }

    async start(signal: AbortSignal | undefined): Promise<void> {
        const request = { query: { ...this.#query, wait_ms: 0 }, signal };
        this.#add(await this.client.askRetrying("GET", `results/${escape(this.queue)}`, request));
    }

    #add(page: Wire["Results"]): void {
        this.#query.after = page.next;
        this.#found = page.results;
        this.#isLast = page.last;
        this.#missed = page.missed ?? 0;
    }

    protected async read(): Promise<FinishedTask | undefined> {
        const [{ client }, { signal }] = [this, this.#closing];
        while (!this.#found[0]) {
            if (this.#isLast) {
                this.#checkComplete();
                return undefined;
            }
            this.#add(await resultPage(client, this.queue, this.#query, signal));
        }
        const { task, cursor } = this.#found[0];
        const whole = await loadWhole(client, task, signal);
        this.#found.shift();
        this.#count++;
        return { ...whole, cursor };
    }

    #checkComplete(): void {
        const [queue, missed] = [this.queue, this.#missed];
        if (missed > 0) {
            const summary = `${missed} tasks of ${queue} were forgotten or cleared before they were read`;
            const help = "add them again, and raise `knhk-mesh task budget` if it is used up";
            const details = { results: new Map(), missing: new Map(), forgotten: missed };
            throw new Incomplete("incomplete", summary, help, details);
        }
        if (this.#count === 0 && !this.#isResumed) {
            const help =
                "add them first; tasks are forgotten 7 days after their job ends, or over budget";
            throw new MeshError("not_found", `the queue ${queue} has no such tasks`, help);
        }
    }

    protected release(): void {
        this.#closing.abort();
    }
}
