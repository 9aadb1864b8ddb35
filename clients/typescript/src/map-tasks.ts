// Adds and withdraws the tasks of a `map` without a batch name, so that none outlasts the map.
//
// A withdrawal ignores unknown ids, so it must not overtake the request that adds them. The keeper
// sends both, because it still gets answers while the program exits.
//
// An add without an answer is uncertain: it may take effect at any later time. So it is repeated, and
// its tasks are cancelled but not forgotten. The late request then finds its ids, and adds nothing.

import { addPart } from "./adding.js";
import type { Client } from "./client.js";
import { MeshError } from "./errors.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { withdrawal } from "./futures.js";
import { abortable, ignore, now, TIMEOUT } from "./time.js";

interface Part {
    tasks: object[];
    ids: string[];
}

export class MapTasks {
    /** The ids that were sent and not yet withdrawn, in their order. */
    readonly #ids: string[] = [];
    /** The ids that a request may still add. */
    readonly #uncertain = new Set<string>();
    readonly #ended = new AbortController();
    /** The latest add, until it has succeeded or is refused for certain. */
    #unconfirmed: Part | undefined;
    #sent = 0;
    #refused = 0;
    #forgotten = 0;
    #consumed = 0;
    #keepsResults = false;
    #ending: Promise<void> | undefined;
    /** Until when the program waits for the present step of `end`. */
    #deadline = 0;

    /** `adder` has its own connection, so that a long add delays no renewal or withdrawal. */
    constructor(
        readonly client: Client,
        private readonly adder: Client,
        private readonly queue: string,
        private readonly prefix: string,
    ) {}

    async add(tasks: object[]): Promise<void> {
        const ids = tasks.map((_, at) => `${this.prefix}-${this.#sent + at + 1}`);
        this.#sent += ids.length;
        this.#ids.push(...ids);
        this.#unconfirmed = { tasks, ids };
        for (const id of ids) this.#uncertain.add(id);

        const before = this.adder.uncertainRequests;
        try {
            await this.#post(this.adder, tasks);
            this.#unconfirmed = undefined;
        } finally {
            if (this.adder.uncertainRequests === before) {
                if (this.#unconfirmed) this.#refused = ids.length;
                this.#unconfirmed = undefined;
                for (const id of ids) this.#uncertain.delete(id);
            }
        }
    }

    /** Forgets the finished tasks up to the number `last`. */
    async forget(last: number): Promise<void> {
        const count = last - this.#forgotten;
        await this.#withdraw(this.#ids.slice(0, count));
        this.#ids.splice(0, count);
        this.#forgotten = last;
    }

    /** Withdraws all tasks that are left, or only cancels the unfinished ones. It never rejects. */
    end(consumed: number, keepsResults: boolean): Promise<void> {
        this.#consumed = consumed;
        this.#keepsResults = keepsResults;
        this.#extendDeadline();
        this.#ending = this.#withdrawRest().then(
            () => this.#ended.abort(),
            (error) => this.giveUp(error instanceof MeshError ? error.summary : String(error)),
        );
        return this.#ending;
    }

    /** Waits for `end` for as long as the node answers, and calls `onWait` within each `TIMEOUT`. */
    async wait(onWait: () => void = ignore): Promise<void> {
        while (this.#ending && !this.#ended.signal.aborted) {
            const left = Math.ceil(this.#deadline - now());
            if (left <= 0) return;
            onWait();
            await abortable(this.#ending, AbortSignal.timeout(left)).catch(ignore);
        }
    }

    giveUp(cause: string): void {
        if (this.#ended.signal.aborted) return;
        this.#ended.abort();
        if (this.#consumed < this.#sent - this.#refused) {
            const command = `knhk-mesh task cancel ${this.queue} --batch ${this.prefix}`;
            this.client.warn(`tasks of the map may still run: ${cause}; \`${command}\` stops them`);
        }
    }

    async #withdrawRest(): Promise<void> {
        const part = this.#unconfirmed;
        // This comes first, so that the work stops also if no add is ever answered.
        await this.#withdraw(this.#ids);
        if (!part) return;

        if (this.#unconfirmed) {
            const before = this.client.uncertainRequests;
            try {
                await this.#post(this.client, part.tasks);
            } catch (error) {
                // The refusal does not matter if the first request has had its answer meanwhile.
                if (this.#unconfirmed) throw error;
            }
            await this.#cancel(part.ids, { forget: false });
            if (this.client.uncertainRequests !== before) return;
            if (part.ids.every((id) => this.#uncertain.has(id))) return;
        }
        await this.#withdraw(part.ids);
    }

    /** Cancels tasks, and forgets those that no request can add again. */
    async #withdraw(ids: string[]): Promise<void> {
        const certain = ids.filter((id) => !this.#uncertain.has(id));
        const uncertain = ids.filter((id) => this.#uncertain.has(id));
        await this.#cancel(certain, { forget: !this.#keepsResults });
        await this.#cancel(uncertain, { forget: false });
    }

    async #cancel(ids: string[], { forget }: { forget: boolean }): Promise<void> {
        const { client, queue } = this;
        const { signal } = this.#ended;
        for (let at = 0; at < ids.length; at += MAX_BATCH_TASKS) {
            const group = ids.slice(at, at + MAX_BATCH_TASKS);
            const { method, path, json } = withdrawal(queue, group, forget);
            this.#extendDeadline();
            await client.untilAnswered(
                () => client.askRetrying(method, path, { json, signal }),
                signal,
            );
        }
    }

    async #post(client: Client, tasks: object[]): Promise<void> {
        const { signal } = this.#ended;
        this.#extendDeadline();
        await client.untilAnswered(() => addPart(client, this.queue, tasks, signal), signal);
    }

    /** The limit is for each step, so a wide window or a busy node only takes longer. */
    #extendDeadline(): void {
        this.#deadline = now() + TIMEOUT;
    }
}
