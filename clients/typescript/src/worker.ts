// A worker that does the tasks of some queues, several at a time.

import { AttemptLease, type Attempt, type Handler, type TakeOptions } from "./attempt.js";
import { CallerContext } from "./context.js";
import type { Wire } from "./data.js";
import { GiveUp } from "./endings.js";
import { Empty, hasCode, MeshError, printable, STOPPING } from "./errors.js";
import { describeQuestion } from "./futures.js";
import { Hangs } from "./hangs.js";
import { TaskList } from "./lists.js";
import type { Session } from "./session.js";
import { abortable, now, onAbort, RETRY, sleep } from "./time.js";

/** How often a worker says that its node is away. */
const WARNING_INTERVAL = 600_000;

export interface WorkOptions extends TakeOptions {
    /** How many tasks run at a time. The default is 1. */
    concurrency?: number;
    /** Ends the worker when its running tasks are finished. `signal` aborts those too. */
    drain?: AbortSignal;
    /**
     * By default, each slot takes about 10 ms of short tasks at once, at most 64, so a crash can
     * repeat that many calls. With false, it waits for the commit of each result.
     */
    lists?: boolean;
    /** Is told of each attempt that has failed or was lost. By default, that is a warning. */
    onError?: (error: unknown, task: Attempt) => void;
}

/** Runs a slot that begins its next task as soon as the last result has joined `list`. */
async function runLists(
    list: TaskList,
    runNext: (list: TaskList) => Promise<boolean>,
    taking: AbortSignal,
    signal: AbortSignal | undefined,
): Promise<void> {
    const attempts: Promise<boolean>[] = [];
    try {
        while (!taking.aborted) {
            const attempt = runNext(list);
            attempts.push(attempt);
            const goesOn = await new Promise<boolean>((resolve, reject) => {
                list.onResult = () => resolve(true);
                attempt.then(resolve, reject);
            });
            if (!goesOn || taking.aborted) break;
            if (list.hasNext) continue;

            await abortable(list.refill(), signal);
            await Promise.all(attempts.splice(0));
        }
    } finally {
        await abortable(list.close(), signal);
        await Promise.all(attempts);
    }
}

/** Returns how many tasks it has finished. */
export async function work(
    session: Session,
    queues: string | readonly string[],
    handler: Handler,
    options: WorkOptions,
): Promise<number> {
    const { concurrency = 1, lists = true, signal, drain } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1) {
        throw new MeshError(
            "usage",
            `${concurrency} is not a valid concurrency`,
            "pass a whole number from 1",
        );
    }
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    if (typeof lists !== "boolean") throw new TypeError("the option lists must be true or false");
    const { client } = session;
    const report =
        options.onError ??
        ((error, { id, queue }) =>
            client.warn(`the task ${id} of ${queue} has failed: ${printable(String(error))}`));
    const context = new CallerContext();
    const taking = new AbortController();
    const hangs = new Hangs(client, concurrency);
    const stop = (): void => {
        taking.abort();
        hangs.noteEnding();
    };
    const listeners = [signal, drain].map((it) => onAbort(it, stop));
    if (signal?.aborted || drain?.aborted) stop();
    let finished = 0;
    let questions: Wire["Question"][] = [];

    // With `wait`, the caller has limited the time without a task.
    const waitsForNode = client.settings.workersWait && options.wait === undefined;
    let warnedAt = -Infinity;

    async function pauseInOutage(error: unknown): Promise<void> {
        if (now() - warnedAt > WARNING_INTERVAL) {
            warnedAt = now();
            client.warn(`the worker waits for its node: ${String(error)}`);
        }
        await sleep(RETRY);
    }

    /** Does one task, and returns whether its slot goes on. */
    async function runNext(list?: TaskList): Promise<boolean> {
        hangs.checkBound();
        const attempt = new AttemptLease(session, queues, options, taking.signal, list);
        try {
            await attempt.run((task) => {
                const result = handler(task);
                return result instanceof Promise ? hangs.guard(attempt, result) : result;
            }, context);
            finished++;
        } catch (error) {
            if (signal?.aborted || client.closing.aborted) return false;
            if (attempt.wasOverdue) return true;
            if (error instanceof Empty && !attempt.isGranted)
                questions = (error.details.questions ?? []) as typeof questions;
            if (attempt.ending && error === attempt.ending && !(error instanceof GiveUp))
                return true;
            if (attempt.isGranted) report(error, attempt);
            else if (waitsForNode && hasCode(error, ...STOPPING)) await pauseInOutage(error);
            else if (error instanceof Empty || error === taking.signal.reason) return false;
            else throw error;
        }
        return true;
    }

    async function loop(): Promise<void> {
        // With several queues, each take has to look at the preferred ones first.
        const [queue, ...others] = typeof queues === "string" ? [queues] : queues;
        if (lists && queue !== undefined && others.length === 0)
            return runLists(new TaskList(session, queue), runNext, taking.signal, signal);

        while (!taking.signal.aborted) {
            if (!(await runNext())) return;
        }
    }

    const loops = Array.from({ length: concurrency }, loop);
    for (const one of loops) one.then(() => hangs.noteEnding(), stop);
    await Promise.allSettled(loops);
    for (const remove of listeners) remove();
    signal?.throwIfAborted();
    await Promise.all(loops);
    for (const it of questions) client.warn(describeQuestion(it));
    return finished;
}
