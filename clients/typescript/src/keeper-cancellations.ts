// Tells an attempt at once that its task is cancelled. A renewal would take a third of the lease.

import { perform } from "./actions.js";
import type { Client } from "./client.js";
import { finished } from "./completions.js";
import { hasCode, STOPPING, TRANSIENT } from "./errors.js";
import { tell, type Job } from "./keeper-jobs.js";
import { RETRY, sleep } from "./time.js";

/** A shorter attempt costs no request. */
const WATCH_AFTER = 250;

/** Watches the task of an attempt until the job is dropped. `watcher` has a connection of its own. */
export function watchForCancellation(job: Job, watcher: Client): void {
    job.watchTimer = setTimeout(() => {
        job.watching = new AbortController();
        void watch(job, watcher, job.watching.signal);
    }, WATCH_AFTER);
}

async function watch(job: Job, watcher: Client, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
        try {
            // Only the leader's refusal of a renewal ends an attempt.
            if (await isWithdrawn(job, watcher, signal)) await perform(job.client, job.action);
            return;
        } catch (error) {
            if (hasCode(error, "lost", "not_found"))
                tell({ kind: "failed", id: job.id, code: error.code, message: error.message });
            if (!hasCode(error, ...TRANSIENT, ...STOPPING)) return;
        }
        await sleep(RETRY);
    }
}

/** Waits for the end of the task, and returns whether it was cancelled or forgotten. */
async function isWithdrawn(job: Job, watcher: Client, signal: AbortSignal): Promise<boolean> {
    const [, queue = "", id = ""] = job.action.path.split("/").map(decodeURIComponent);
    try {
        return (await finished(watcher, queue, id, signal)).state === "cancelled";
    } catch (error) {
        if (!hasCode(error, "not_found")) throw error;
        return true;
    }
}
