// The outcome of a task as a value or an error, and what `submit` returns.

import type { Action } from "./actions.js";
import type { Client } from "./client.js";
import { finished, readTask } from "./completions.js";
import { escape, type Wire } from "./data.js";
import { hasCode, MeshError, TaskFailed } from "./errors.js";
import { taskPath, toLog } from "./logs.js";
import { isOpen } from "./models.js";
import { checkOptions } from "./options.js";
import { load } from "./payloads.js";
import { within, type WaitOptions } from "./stalls.js";
import { ignore, MAX_TIMER, ms, onAbort, type Abortable } from "./time.js";
import { decodeValue } from "./values.js";

export { describeQuestion } from "./completions.js";

/** Even with no time, `asCompleted` asks the node once. */
const MIN_TIMEOUT = 100;

/** Returns the result of a finished task, a `TaskFailed`, or the error of decoding it. */
export async function outcomeOf(
    client: Client,
    queue: string,
    task: Wire["Task"],
    signal?: AbortSignal,
    onLoaded: (bytes: number) => void = ignore,
): Promise<unknown> {
    const { id, state } = task;
    if (state === "done") {
        // A bare result has no field that could say so.
        if (task.missing_writes) {
            const what = `writes of ${task.missing_writes} from before the result of ${id}`;
            client.warn(`${what} in ${queue} have not arrived`);
        }
        const data = await load(client, task, "result", signal);
        onLoaded(data?.length ?? 0);
        try {
            return decodeValue(data ?? "", task.result_type);
        } catch (cause) {
            const what = `the result of the task ${id} of ${queue} cannot be read`;
            return new SyntaxError(`${what}: ${(cause as Error).message}`, { cause });
        }
    }
    if (state === "cancelled") {
        // Adding it again with the same id would change nothing.
        const help = "to run it after all, call `retryTask` with its queue and id";
        const summary = `the task ${id} of ${queue} was cancelled`;
        return new TaskFailed(state, summary, help, { id, queue });
    }
    const traceback = await client
        .askRetrying<Wire["Log"]>("GET", taskPath("logs", queue, id), { signal })
        .then(
            (log) => toLog(log).stderr.text,
            () => "",
        );
    const summary = `the task ${id} of ${queue} has failed: ${task.error?.trimEnd() ?? state}`;
    const error = new TaskFailed(state, summary, "fix the cause, and run it again", {
        id,
        queue,
        traceback,
    });
    if (traceback) error.stack += `\nAt the worker:\n${traceback.trimEnd()}`;
    return error;
}

/** Cancels those of the caller's tasks that are unfinished. */
export function withdrawal(queue: string, ids: string[], forget: boolean): Action {
    const json = { ids, forget, only_own: true };
    return { method: "POST", path: `withdrawals/${escape(queue)}`, json };
}

/** A task, as `submit` and `future` return it. It stays in its queue like any other. */
export class Future<T = unknown> {
    /** After `result`: the worker's node, if its earlier writes have not arrived in time. */
    missingWrites: string | null = null;
    readonly #client: Client;
    /** Whether this client has added the task. */
    readonly #isOwn: boolean;
    /** The done task that `asCompleted` has read, until `result` takes it. */
    #prefetched: Wire["Task"] | undefined;

    /** @internal */
    constructor(
        client: Client,
        readonly queue: string,
        readonly id: string,
        isOwn: boolean,
    ) {
        this.#client = client;
        this.#isOwn = isOwn;
    }

    /** Asks whether `result` would not wait: the task is done, failed, cancelled or gone. */
    async done(options: Abortable = {}): Promise<boolean> {
        const { signal } = checkOptions(options);
        const task = await readTask(this.#client, this.queue, this.id, signal);
        return task === undefined || !isOpen(task.state);
    }

    /** Waits for the result, or rejects with `TaskFailed`. After a timeout, the task goes on. */
    async result(options: WaitOptions = {}): Promise<T> {
        checkOptions(options, "timeout");
        const task = this.#prefetched ?? (await this.#finished(options));
        this.#prefetched = undefined;
        this.missingWrites = task.missing_writes ?? null;
        const outcome = await outcomeOf(this.#client, this.queue, task, options.signal);
        if (outcome instanceof Error) throw outcome;
        return outcome as T;
    }

    /** Cancels the task, unless it is finished. */
    async cancel(options: Abortable = {}): Promise<void> {
        const [client, { queue, id }, { signal }] = [this.#client, this, checkOptions(options)];
        const { method, path, json } = withdrawal(queue, [id], false);
        await client.askRetrying(method, path, { json, signal });
        if (this.#isOwn || (await this.done({ signal }))) return;

        // A withdrawal skips the task of another node or agent, which needs the right `manage`.
        try {
            const request = { json: { action: "cancel" }, signal };
            await client.askRetrying("POST", taskPath("tasks", queue, id), request);
        } catch (error) {
            if (!hasCode(error, "conflict", "not_found")) throw error;
        }
    }

    #finished(options: WaitOptions): Promise<Wire["Task"]> {
        const [client, { queue, id }] = [this.#client, this];
        return within(client, queue, options, (it) => finished(client, queue, id, it), id);
    }

    /** @internal Waits until `done` is true, and leaves the errors of the task to `result`. */
    async wait(options: Abortable): Promise<this> {
        try {
            const task = await this.#finished(options);
            // A failed task may be retried before `result` is called.
            this.#prefetched = task.state === "done" ? task : undefined;
        } catch (error) {
            if (!hasCode(error, "not_found")) throw error;
        }
        return this;
    }
}

function timedOut({ queue, id }: Future, limit: number): MeshError {
    const summary = `the wait for ${queue} has timed out after ${limit / 1000} s`;
    const help = `wait longer, or see \`knhk-mesh task show ${queue} ${id}\``;
    return new MeshError("timeout", `${summary}; ${id} is unfinished`, help, { id });
}

/**
 * Yields each future once, as soon as it is done. They may be of different queues. It throws the code
 * `timeout` if some are unfinished after `timeout`. It cancels no task.
 */
export async function* asCompleted<T>(
    futures: Iterable<Future<T>>,
    options: WaitOptions = {},
): AsyncGenerator<Future<T>, void> {
    const { timeout, signal } = checkOptions(options, "timeout");
    const limit = ms(timeout ?? Infinity);
    const unique = [...new Set(futures)];
    if (!unique.every((it) => it instanceof Future))
        throw new TypeError("pass futures from `await mesh.submit`, or from `mesh.future`");
    signal?.throwIfAborted();

    const stop = new AbortController();
    const stopListening = onAbort(signal, () => stop.abort(signal?.reason));
    const timer =
        limit <= MAX_TIMER
            ? setTimeout(() => stop.abort(), Math.max(limit, MIN_TIMEOUT)).unref()
            : undefined;
    const ended: Promise<Future<T>>[] = [];
    let wake = ignore;
    for (const future of unique) {
        const wait = future.wait({ signal: stop.signal }).catch((error: unknown) => {
            throw stop.signal.aborted && !signal?.aborted ? timedOut(future, limit) : error;
        });
        void wait.catch(ignore).then(() => {
            ended.push(wait);
            wake();
        });
    }

    try {
        for (let left = unique.length; left > 0;) {
            if (ended.length === 0) await new Promise<void>((resolve) => (wake = resolve));
            left -= ended.length;
            for (const wait of ended.splice(0)) yield await wait;
        }
    } finally {
        clearTimeout(timer);
        stopListening();
        stop.abort();
    }
}
