// The duties that the keeper thread has at the moment, and its port to the program.

import { receiveMessageOnPort, workerData, type MessagePort } from "node:worker_threads";
import { perform, type Action } from "./actions.js";
import type { Client } from "./client.js";
import type { AttemptDuty, Duty, FromKeeper, Terms } from "./keeper-messages.js";
import type { Fence } from "./models.js";
import { ignore } from "./time.js";

/** A task that the keeper has found for a `take`. The times are on the clock of `now`. */
export interface UnusedTask {
    renewal: Action;
    keptUntil: number;
    /** When it reaches its time limit at the earliest. */
    ends: number;
}

export interface Job extends Terms {
    kind: Duty["kind"];
    /** The renewal, or for `take` that request without waiting. */
    action: Action;
    fence?: Fence;
    client: Client;
    timer?: NodeJS.Timeout;
    isOver?: boolean;
    isRevoked?: boolean;
    /** For `attempt`. */
    limit?: AttemptDuty["limit"];
    limitTimer?: NodeJS.Timeout;
    watchTimer?: NodeJS.Timeout;
    /** Ends the wait for a cancellation. */
    watching?: AbortController;
    /** For `take`. */
    endsWithProcess?: boolean;
    task?: UnusedTask;
    /** For `take`: the fence of the attempt that the program has begun. */
    adopted?: Fence;
}

export const { port, memory } = workerData as { port: MessagePort; memory: SharedArrayBuffer };
export const jobs = new Map<number, Job>();

export const tell = (message: FromKeeper): void => port.postMessage(message);

/** Handles the messages that the program has sent so far. */
export function receivePending(): void {
    for (let next; (next = receiveMessageOnPort(port));) port.emit("message", next.message);
}

export function taskRenewal(path: string, fence: Fence, ttl_ms: number): Action {
    return { method: "POST", path, json: { action: "renew", fence, ttl_ms } };
}

export function schedule(job: Job, step: (job: Job) => Promise<void>, delay: number): void {
    if (!job.isOver) job.timer = setTimeout(() => void step(job), delay);
}

export function release(renewal: Action): Action {
    return { ...renewal, json: { ...renewal.json, action: "release" } };
}

export function releaseUnused({ client, task, adopted }: Job): void {
    if (!task || task.renewal.json?.fence === adopted) return;
    perform(client, release(task.renewal)).catch(ignore);
}

export function drop(id: number, adopted?: Fence): void {
    const job = jobs.get(id);
    if (!job) return;
    jobs.delete(id);
    clearTimeout(job.timer);
    clearTimeout(job.limitTimer);
    clearTimeout(job.watchTimer);
    job.watching?.abort();
    job.isOver = true;
    job.adopted = adopted;
    releaseUnused(job);
}
