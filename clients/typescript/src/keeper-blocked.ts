// What the keeper does so that a blocked event loop costs no attempt of a task that is not its cause.

import { crashReport, perform } from "./actions.js";
import { escape, parseJson, type Wire } from "./data.js";
import { hasCode } from "./errors.js";
import { drop, jobs, receivePending, release, releaseUnused, schedule } from "./keeper-jobs.js";
import { taskRenewal, tell, type Job, type UnusedTask } from "./keeper-jobs.js";
import { TAKE_WAIT, type Terms } from "./keeper-messages.js";
import { Pings } from "./keeper-pings.js";
import { ignore, MAX_TIMER, moment, now, timeLeft, TIMEOUT } from "./time.js";

/** A task that is granted to a blocked event loop is found within twice this time. */
const GUARD_INTERVAL = 250;
/** The share of its time limit for which such a task waits there. */
const UNUSED_SHARE = 0.1;
/**
 * A blocked worker gives up a quarter of a time limit before its end, within these bounds. If its
 * report takes longer, the attempts time out.
 */
const [MIN_MARGIN, MAX_MARGIN] = [400, 2000];

export const pings = new Pings(() => tell({ kind: "ping" }));

/** Looks after a task that the node grants while the program's thread cannot read the answer. */
export async function guard(job: Job): Promise<void> {
    const interval = guardInterval(job);
    const blockedFor = pings.blockedFor();
    // Later than this, no request of the program still waits for a task.
    const mayGetTask = blockedFor > interval / 2 && blockedFor < TAKE_WAIT + TIMEOUT;

    try {
        if (job.task) await keepUnused(job, job.task);
        else if (mayGetTask && job.isRevoked) await releaseNonce(job);
        else if (mayGetTask) await findTask(job);
    } catch (error) {
        if (job.task && !job.isOver && hasCode(error, "lost", "not_found")) {
            job.task = undefined;
            revoke(job);
        }
    }
    schedule(job, guard, interval);
}

function guardInterval({ ttl }: Terms): number {
    return Math.min(ttl / 6, GUARD_INTERVAL);
}

/** With the same nonce, the node returns the task that it has granted. */
async function findTask(job: Job): Promise<void> {
    const at = moment();
    const { task, queue } = parseJson<Wire["Taken"]>(await perform(job.client, job.action));
    if (!task) return;

    // Its time limit runs already. A single `take` has no other slots, and may wait beyond a lease.
    let patience = task.limit_ms * UNUSED_SHARE - 2 * guardInterval(job);
    if (job.endsWithProcess) patience = Math.min(patience, job.ttl);

    const tasks = queue ? `tasks/${escape(queue)}` : job.action.path.replace("attempts", "tasks");
    job.at = at;
    job.task = {
        renewal: taskRenewal(`${tasks}/${escape(task.id)}`, task.fence, job.ttl),
        keptUntil: now() + patience,
        ends: now() + task.limit_ms - 2 * guardInterval(job),
    };
    if (job.isOver) releaseUnused(job);
    else await keepUnused(job, job.task);
}

/** Renews a task that has not begun, or gives it back if it has waited for too long. */
async function keepUnused(job: Job, { renewal, keptUntil }: UnusedTask): Promise<void> {
    if (now() < keptUntil) {
        if (timeLeft(job.ttl, job.at) > (job.ttl * 2) / 3) return;
        const at = moment();
        await perform(job.client, renewal);
        job.at = at;
        return;
    }

    // Each thread writes before it reads. So either this one learns that the task begins, or the
    // program learns that it must not.
    revoke(job);
    receivePending();
    if (job.isOver) return;

    pings.warn("tasks that have not begun return to their queue");
    await perform(job.client, release(renewal));
    job.task = undefined;
}

/** From now on, the program runs no task that it gets with this nonce, and the keeper takes none. */
function revoke(job: Job): void {
    job.isRevoked = true;
    tell({ kind: "revoked", id: job.id });
}

/** The request of the program may still wait, and get the next task. */
async function releaseNonce({ client, action }: Job): Promise<void> {
    const others = String(action.query?.also ?? "")
        .split(",")
        .filter(Boolean);
    const query = { nonce: action.json?.nonce as number };
    for (const path of [action.path, ...others.map((it) => `attempts/${escape(it)}`)])
        await perform(client, { method: "DELETE", path, query });
}

/** Watches the event loop during the last moments before the time limit of an attempt. */
export function watchLimit(job: Job, ends: number): void {
    const margin = Math.min(Math.max((ends - job.at[0]) / 4, MIN_MARGIN), MAX_MARGIN);
    const delay = ends - 1.5 * margin - now();
    if (delay > MAX_TIMER) return;
    job.limitTimer = setTimeout(checkLimit, Math.max(0, delay), job, ends, margin);
}

function checkLimit(job: Job, ends: number, margin: number): void {
    // If this thread was late, the answer to its ping may wait in the port.
    receivePending();
    if (job.isOver || now() >= ends) return;

    if (pings.blockedFor() >= margin / 2) giveUpWorker(job);
    else job.limitTimer = setTimeout(checkLimit, margin / 8, job, ends, margin);
}

/**
 * Any of the attempts of a worker may have blocked the event loop, and a timeout would count against
 * each. So they are reported as lost, as after a crash.
 */
function giveUpWorker(due: Job): void {
    const queue = queueOf(due);
    const worker = due.limit?.worker ?? 0;
    const attempts = [...jobs.values()].filter(
        (it) => it.session === due.session && it.limit?.worker === worker && queueOf(it) === queue,
    );
    if (attempts.length < 2) {
        pings.warn(`a task of ${queue} is about to reach its time limit`);
        return;
    }

    // A renewal would resume a lost attempt.
    for (const attempt of attempts) {
        drop(attempt.id);
        revoke(attempt);
    }
    pings.warn(`${attempts.length} running tasks of ${queue} return to it before their time limit`);
    const report = crashReport(queue, worker, "its event loop was blocked until a time limit");
    // If this fails, the attempts end with their leases or limits.
    perform(due.client, report).catch(ignore);
}

/** The path of an attempt is `tasks/QUEUE/ID`. */
function queueOf({ action }: Job): string {
    return decodeURIComponent(action.path.split("/")[1] ?? "");
}
