// A worker that does the tasks of some queues, several at a time.

import { AttemptLease, type Attempt, type Handler, type TakeOptions } from "./attempt.js";
import type { Wire } from "./data.js";
import { GiveUp } from "./endings.js";
import { Empty, MeshError } from "./errors.js";
import { describeQuestion } from "./futures.js";
import type { Session } from "./session.js";
import { onAbort } from "./time.js";

export interface WorkOptions extends TakeOptions {
    /** How many tasks run at a time. The default is 1. */
    concurrency?: number;
    /** Ends the worker when its running tasks are finished. `signal` aborts those too. */
    drain?: AbortSignal;
    /** Is told of each attempt that has failed or was lost. By default, that is a warning. */
    onError?: (error: unknown, task: Attempt) => void;
}

/** Returns how many tasks it has finished. */
export async function work(
    session: Session,
    queues: string | readonly string[],
    handler: Handler,
    options: WorkOptions,
): Promise<number> {
    const { concurrency = 1, signal, drain } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1) {
        throw new MeshError(
            "usage",
            `${concurrency} is no concurrency`,
            "pass a whole number from 1",
        );
    }
    const { client } = session;
    const report =
        options.onError ??
        ((error, { id, queue }) =>
            client.warn(`the task ${id} of ${queue} has failed: ${String(error)}`));
    const taking = new AbortController();
    const stop = (): void => taking.abort();
    const listeners = [signal, drain].map((it) => onAbort(it, stop));
    if (signal?.aborted || drain?.aborted) stop();
    let finished = 0;
    let questions: Wire["Question"][] = [];

    async function loop(): Promise<void> {
        while (!taking.signal.aborted) {
            const attempt = new AttemptLease(session, queues, options, taking.signal);
            try {
                await attempt.run(handler);
                finished++;
            } catch (error) {
                if (signal?.aborted || client.closing.aborted) return;
                if (error instanceof Empty && !attempt.isGranted)
                    questions = (error.details.questions ?? []) as typeof questions;
                if (attempt.ending && error === attempt.ending && !(error instanceof GiveUp))
                    continue;
                if (attempt.isGranted) report(error, attempt);
                else if (error instanceof Empty || error === taking.signal.reason) return;
                else throw error;
            }
        }
    }

    const loops = Array.from({ length: concurrency }, loop);
    for (const one of loops) one.catch(stop);
    await Promise.allSettled(loops);
    for (const remove of listeners) remove();
    signal?.throwIfAborted();
    await Promise.all(loops);
    for (const it of questions) client.warn(describeQuestion(it));
    return finished;
}
