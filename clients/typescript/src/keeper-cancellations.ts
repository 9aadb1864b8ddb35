// Tells an attempt at once that its task is cancelled. A renewal would take a third of the lease.

import { perform } from "./actions.js";
import { Client, LONG_POLL, type Settings } from "./client.js";
import type { Wire } from "./data.js";
import { hasCode, STOPPING, TRANSIENT } from "./errors.js";
import { tell, type Job } from "./keeper-jobs.js";
import { isOpen } from "./models.js";
import { sleep } from "./time.js";

/** A shorter attempt costs no request. */
const WATCH_AFTER = 250;
/** A node takes 1,024 requests of one connection, and counts a cancelled one until it has read that. */
const MAX_POLLS_PER_CONNECTION = 768;
/** Follows a failed request. Renewals notice a cancellation meanwhile. */
const PAUSE = 1000;

/** The long polls of one session. They have connections of their own, and delay no renewal. */
export class Cancellations {
    readonly #connections: { client: Client; polls: number }[] = [];

    constructor(private readonly settings: Settings) {}

    /** Watches the task of an attempt until the job is dropped. */
    watch(job: Job): void {
        job.watchTimer = setTimeout(() => {
            job.watching = new AbortController();
            void this.#poll(job, job.watching.signal);
        }, WATCH_AFTER);
    }

    close(): void {
        for (const { client } of this.#connections) client.close();
    }

    async #poll(job: Job, signal: AbortSignal): Promise<void> {
        let connection = this.#connections.find((it) => it.polls < MAX_POLLS_PER_CONNECTION);
        if (!connection) {
            connection = { client: new Client(this.settings), polls: 0 };
            this.#connections.push(connection);
        }

        connection.polls++;
        await reportEnd(job, connection.client, signal);
        connection.polls--;
    }
}

async function reportEnd(job: Job, client: Client, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
        try {
            // Only the leader's refusal of a renewal ends an attempt.
            if (await seemsLost(job, client, signal)) await perform(job.client, job.action);
            return;
        } catch (error) {
            if (hasCode(error, "lost", "not_found"))
                tell({ kind: "failed", id: job.id, code: error.code, message: error.message });
            if (!hasCode(error, ...TRANSIENT, ...STOPPING)) return;
        }
        await sleep(PAUSE);
    }
}

/** Waits until the attempt is over, and returns false if it has finished its task. */
async function seemsLost(job: Job, client: Client, signal: AbortSignal): Promise<boolean> {
    // Without a fence, the node has one poll at the leader for the whole queue.
    const [path, request] = [
        `waits/${job.action.path}`,
        { waiting: LONG_POLL, once: true, signal },
    ];
    try {
        for (;;) {
            const { state, fence } = await client.ask<Wire["Task"]>("GET", path, request);
            if (fence !== job.fence) return true;
            if (!isOpen(state)) return state !== "done";
        }
    } catch (error) {
        if (!hasCode(error, "not_found")) throw error;
        return true;
    }
}
