// The outcome of a task as a value or an error, and what `submit` returns.

import type { Action } from "./actions.js";
import type { Client } from "./client.js";
import { escape, type Wire } from "./data.js";
import { hasCode, MeshError, TaskFailed } from "./errors.js";
import { taskPath, toLog } from "./logs.js";
import { isOpen } from "./models.js";
import { checkOptions } from "./options.js";
import { load } from "./payloads.js";
import { within, type WaitOptions } from "./stalls.js";
import type { Abortable } from "./time.js";
import { decodeValue } from "./values.js";

/** Waits for the first of `ids`, and returns it with the finished ones that follow it. */
export async function nextFinished(
    client: Client,
    queue: string,
    ids: string[],
    signal: AbortSignal,
): Promise<[Wire["Task"], ...Wire["Task"][]]> {
    for (let fence: Wire["Task"]["fence"] = 0; ;) {
        let tasks: [Wire["Task"]];
        try {
            tasks = await client.wait(`results/${escape(queue)}`, {}, signal, { ids, fence });
        } catch (error) {
            if (!hasCode(error, "not_found")) throw error;
            const summary = `the task ${ids[0]} has vanished from ${queue} before its result was read`;
            const help = "it was cleared, forgotten, or lost with the former leaders; add it again";
            throw new MeshError("not_found", summary, help);
        }
        const [first] = tasks;
        if (!isOpen(first.state)) return tasks;
        if (first.question && first.fence !== fence) {
            fence = first.fence;
            client.warn(describeQuestion({ queue, id: first.id, question: first.question }));
        }
    }
}

export function describeQuestion({ queue, id, question }: Wire["Question"]): string {
    return `${id} asks ${JSON.stringify(question)}; answer with \`knhk-mesh task reply ${queue} ${id} TEXT\``;
}

/** Returns the result of a finished task, or a `TaskFailed`. */
export async function outcomeOf(
    client: Client,
    queue: string,
    task: Wire["Task"],
    signal?: AbortSignal,
): Promise<unknown> {
    const { id, state } = task;
    if (state === "done")
        return decodeValue((await load(client, task, "result", signal)) ?? "", task.result_type);
    if (state === "cancelled")
        return new TaskFailed(state, `the task ${id} of ${queue} was cancelled`, "add it again", {
            id,
            queue,
        });
    const traceback = await client
        .askRetrying<Wire["Log"]>("GET", taskPath("logs", queue, id), { signal })
        .then(
            (log) => toLog(log).stderr.text,
            () => "",
        );
    const summary = `the task ${id} of ${queue} has failed: ${task.error?.trimEnd()}`;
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
    return { method: "POST", path: `withdrawals/${escape(queue)}`, json: { ids, forget } };
}

/** A task that `submit` has added. It stays in its queue like any other. */
export class Future<T = unknown> {
    readonly #client: Client;

    /** @internal */
    constructor(
        client: Client,
        readonly queue: string,
        readonly id: string,
    ) {
        this.#client = client;
    }

    /** Waits for the result, or rejects with `TaskFailed`. After a timeout, the task goes on. */
    async result(options: WaitOptions = {}): Promise<T> {
        checkOptions(options, "timeout");
        const [client, { queue, id }] = [this.#client, this];
        const [task] = await within(client, queue, options, (it) =>
            nextFinished(client, queue, [id], it),
        );
        const outcome = await outcomeOf(client, queue, task, options.signal);
        if (outcome instanceof TaskFailed) throw outcome;
        return outcome as T;
    }

    /** Cancels the task, unless it is finished. */
    async cancel(options: Abortable = {}): Promise<void> {
        const { method, path, json } = withdrawal(this.queue, [this.id], false);
        await this.#client.askRetrying(method, path, {
            json,
            signal: checkOptions(options).signal,
        });
    }
}
