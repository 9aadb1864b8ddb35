// The tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159).

import { createHash } from "node:crypto";

import { toParts, type Prepared, type TaskOptions } from "./adding.js";
import type { Client } from "./client.js";
import { escape, requireList, type Input, type Wire } from "./data.js";
import { GiveUp, WaitingForSubtasks } from "./endings.js";
import { hasCode, TaskFailed } from "./errors.js";
import { outcomeOf } from "./futures.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { isLost, isOpen } from "./models.js";
import { requireOptions } from "./options.js";
import { PARALLEL_LOADS } from "./payloads.js";
import { ignore } from "./time.js";
import { encodeValue } from "./values.js";

/** The node has the same bound. Checking it here keeps a longer list from being paid in part. */
const MAX_SUBTASKS = 500_000;
/** How many of the calls that have returned the node wants to know. */
const MAX_READ_CALLS = 256;
const REPEATED =
    "this call of `subtasks` has the same items as one before the last checkpoint, so the next " +
    "start could not tell them apart: pass the round as `batch`";

export interface SubtaskOptions<I = Input> extends Pick<
    TaskOptions,
    "attempts" | "limit" | "priority"
> {
    /** An item that another call had gives the same result, unless this name differs. */
    batch?: string;
    /**
     * Gives a `TaskFailed` in the place of a result, instead of throwing it. The same goes for an
     * item that is an error, or that cannot be sent.
     */
    returnErrors?: boolean;
    /** How many tokens of a throttle the task of an item takes. The default is 1. */
    weight?: number | ((item: I) => number);
}

const OPTIONS = ["batch", "returnErrors", "weight", "attempts", "limit", "priority"];

type Subtask = Prepared & { id: string };

function hash(...parts: (string | Buffer)[]): string {
    const hasher = createHash("sha256");
    for (const part of parts) hasher.update(part);
    return hasher.digest("hex").slice(0, 24);
}

/** The calls of `subtasks` in one attempt. */
export class Subtasks {
    /** Once it is set, the attempt ends with it, whatever its handler goes on to do. */
    ending: WaitingForSubtasks | undefined;
    /** The calls that have begun, and have not found unfinished subtasks. */
    readonly #calls = new Set<number>();
    readonly #running = new Set<Promise<unknown>>();
    /** How often each list was asked for, and how many checkpoints were saved before the first. */
    readonly #asked = new Map<string, { times: number; checkpoints: number }>();
    readonly #failures = new WeakSet<Error>();
    #checkpoints = 0;
    #begun = 0;
    /** The position of the call that `ending` names. */
    #awaitedPosition = 0;

    constructor(
        private readonly client: Client,
        private readonly parentQueue: string,
        private readonly parent: Wire["Task"],
        private readonly signal: AbortSignal,
    ) {}

    run<I extends Input | bigint>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options: SubtaskOptions<I>,
    ): Promise<unknown[]> {
        // The handler has caught the wait, and would ask with what it has made of that.
        const running = this.ending
            ? Promise.reject(this.ending)
            : this.#run(queue, items, options);
        // A handler that awaits two calls in turn never gets to the second one.
        const settled = running.then(ignore, ignore);
        this.#running.add(settled);
        void settled.then(() => this.#running.delete(settled));
        return running;
    }

    /** A handler that has caught the wait must not save what it has made of that. */
    noteCheckpoint(): void {
        if (this.ending) throw this.ending;
        this.#checkpoints++;
    }

    /** A further attempt would meet the failure of a subtask again, so that one is final. */
    asFinal(error: unknown): unknown {
        if (!(error instanceof TaskFailed && this.#failures.has(error))) return error;
        return new GiveUp(error.summary, { cause: error });
    }

    /** Lets concurrent calls add their subtasks too, and returns how the attempt has to end. */
    async settle(): Promise<WaitingForSubtasks | undefined> {
        await Promise.all(this.#running);
        if (this.ending) this.ending.fields.read_calls = [...this.#calls].slice(-MAX_READ_CALLS);
        return this.ending;
    }

    async #run<I extends Input | bigint>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options: SubtaskOptions<I>,
    ): Promise<unknown[]> {
        requireList("items", items);
        requireOptions(options, OPTIONS);
        const entries = await this.#prepare(queue, items, options);
        const tasks = entries.filter((it): it is Subtask => !(it instanceof Error));
        if (tasks.length > MAX_SUBTASKS) throw new GiveUp("a task can have 500,000 subtasks");

        this.#numberRepetition(tasks);
        const position = ++this.#begun;
        const call = parseInt(hash(tasks.map((it) => it.id).join()).slice(0, 8), 16);
        this.#calls.add(call);
        await this.client.requireProtocol(6, "subtasks", this.signal);
        const finished = await this.#readFinished(queue, tasks);
        if (finished.length < tasks.length) {
            await this.#add(queue, tasks.slice(finished.length));
            this.#calls.delete(call);
            this.ending ??= new WaitingForSubtasks();
            // The next start tells the node only of its last calls.
            if (position > this.#awaitedPosition) {
                this.#awaitedPosition = position;
                this.ending.fields.call = call;
            }
            throw this.ending;
        }

        const outcomes = (await this.#outcomes(queue, finished, options)).values();
        return entries.map((it) => (it instanceof Error ? it : outcomes.next().value));
    }

    /** Gives a repeated list other ids, so that it runs again. */
    #numberRepetition(tasks: Subtask[]): void {
        const name = hash(tasks.map((it) => it.id).join());
        const asked = this.#asked.get(name) ?? { times: 0, checkpoints: this.#checkpoints };
        this.#asked.set(name, asked);
        if (tasks.length > 0 && asked.checkpoints !== this.#checkpoints) throw new GiveUp(REPEATED);

        asked.times++;
        if (asked.times === 1) return;
        for (const task of tasks) task.id += `.${asked.times}`;
    }

    /** The task of each item, with the id that it has at every start, or why it gets none. */
    async #prepare<I extends Input | bigint>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        { attempts, limit, priority, weight, batch, returnErrors }: SubtaskOptions<I>,
    ): Promise<(Subtask | Error)[]> {
        const { id, added_ms } = this.parent;
        const family = JSON.stringify([this.parentQueue, id, added_ms, queue, batch]);
        const occurrences = new Map<string, number>();
        const entries: (Subtask | Error)[] = [];

        for await (const item of items) {
            let encoded;
            try {
                if (item instanceof Error) throw item;
                encoded = encodeValue(item);
            } catch (error) {
                if (!returnErrors || !(error instanceof Error)) throw error;
                entries.push(error);
                continue;
            }

            const { data: body, type } = encoded;
            const key = hash(family, `${type} `, body);
            const occurrence = (occurrences.get(key) ?? 0) + 1;
            occurrences.set(key, occurrence);
            const own = {
                id: `sub.${hash(`${key} ${occurrence}`)}`,
                weight: typeof weight === "function" ? weight(item) : weight,
            };
            entries.push({ attempts, limit, priority, body, type, ...own });
        }
        return entries;
    }

    /** Reads the tasks up to the first one that is unfinished or missing. */
    async #readFinished(queue: string, tasks: Subtask[]): Promise<Wire["Task"][]> {
        const finished: Wire["Task"][] = [];
        while (finished.length < tasks.length) {
            const next = tasks.slice(finished.length, finished.length + MAX_BATCH_TASKS);
            const json = { ids: next.map((it) => it.id), wait_ms: 0 };
            let page;
            try {
                page = await this.#post<Wire["Task"][]>(`results/${escape(queue)}`, json);
            } catch (error) {
                if (hasCode(error, "not_found")) break;
                throw error;
            }

            for (const task of page) {
                if (isOpen(task.state) || isLost(task)) return finished;
                finished.push(task);
            }
        }
        return finished;
    }

    async #add(queue: string, all: Subtask[]): Promise<void> {
        const parent = { queue: this.parentQueue, id: this.parent.id, fence: this.parent.fence };
        for (let at = 0; at < all.length; at += MAX_BATCH_TASKS) {
            const group = all.slice(at, at + MAX_BATCH_TASKS);
            for (const tasks of await toParts(this.client, queue, group, this.signal)) {
                try {
                    await this.#post(`queues/${escape(queue)}`, { tasks, parent });
                } catch (cause) {
                    // The next attempt would meet the same bound.
                    if (hasCode(cause, "too_large")) throw new GiveUp(cause.message, { cause });
                    throw cause;
                }
            }
        }
    }

    async #outcomes(
        queue: string,
        finished: Wire["Task"][],
        { returnErrors }: Pick<SubtaskOptions, "returnErrors">,
    ): Promise<unknown[]> {
        const outcomes = [];
        for (let at = 0; at < finished.length; at += PARALLEL_LOADS) {
            const group = finished.slice(at, at + PARALLEL_LOADS);
            const loading = group.map((task) => outcomeOf(this.client, queue, task, this.signal));
            for (const outcome of await Promise.all(loading)) {
                if (outcome instanceof Error) this.#failures.add(outcome);
                if (outcome instanceof Error && !returnErrors) throw outcome;
                outcomes.push(outcome);
            }
        }
        return outcomes;
    }

    /** An election must not cost an attempt. */
    #post<T>(path: string, json: object): Promise<T> {
        const { client, signal } = this;
        return client.untilAnswered(() => client.ask<T>("POST", path, { json, signal }), signal);
    }
}
