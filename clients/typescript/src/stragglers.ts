// Names the one task that holds up a `map`, which gives its results in order.

import type { Client } from "./client.js";
import { readTask } from "./completions.js";
import { isOpen } from "./models.js";
import { ignore, MAX_TIMER, now } from "./time.js";

/** A wait is examined after this time, and then whenever its time has doubled. */
const FIRST_CHECK = 4000;
/** What counts as a usual wait before the first result. */
const FIRST_RESULT = 30_000;

export class Stragglers {
    #longestWait = 0;
    #timer: NodeJS.Timeout | undefined;

    /** The map keeps the ids for which it waits in `unread`. */
    constructor(
        private readonly client: Client,
        private readonly queue: string,
        private readonly unread: readonly string[],
    ) {}

    /** Warns once if `wait`, which is for the first unread task, takes unusually long. */
    async watch<T>(wait: Promise<T>): Promise<T> {
        const began = now();
        this.#schedule(began);
        try {
            return await wait;
        } finally {
            clearTimeout(this.#timer);
            this.#timer = undefined;
            this.#longestWait = Math.max(this.#longestWait, now() - began);
        }
    }

    #schedule(began: number): void {
        const delay = Math.min(Math.max(FIRST_CHECK, now() - began), MAX_TIMER);
        this.#timer = setTimeout(() => void this.#check(began), delay).unref();
    }

    async #check(began: number): Promise<void> {
        const timer = this.#timer;
        // The wait itself reports an outage.
        const warning = await this.#describe(now() - began).catch(ignore);
        if (this.#timer !== timer) return;
        if (warning) this.client.warn(warning);
        else this.#schedule(began);
    }

    async #describe(waited: number): Promise<string | undefined> {
        const { client, queue, unread } = this;
        const [id = ""] = unread;
        const last = await readTask(client, queue, unread.at(-1) ?? id);
        const isOvertaken = last !== undefined && !isOpen(last.state);
        if (!isOvertaken && waited < 2 * (this.#longestWait || FIRST_RESULT)) return undefined;

        // What keeps a task from its first attempt concerns the whole queue: see stalls.ts.
        const task = await readTask(client, queue, id);
        if (!task?.holder || !isOpen(task.state)) return undefined;
        const state = task.state === "held" ? `runs at ${task.holder}` : "waits to run again";
        return (
            `waiting: the map has waited ${Math.round(waited / 1000)} s for the task ${id}, ` +
            `which ${state}: see \`knhk-mesh task show ${queue} ${id}\``
        );
    }
}
