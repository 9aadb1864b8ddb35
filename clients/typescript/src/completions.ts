// Waits for any number of single tasks with few requests (ADR 0140).
//
// The first waits of a client each have a long poll. Further ones read their task once, and then
// share one stream of finished tasks for each queue.

import type { Client } from "./client.js";
import { escape, type Wire } from "./data.js";
import { hasCode, MeshError } from "./errors.js";
import { isOpen } from "./models.js";
import { abortable, ignore, now } from "./time.js";

type Task = Wire["Task"];

/** How many waits have a long poll of their own, which carries no results of other programs. */
const MAX_OWN_POLLS = 64;
/** A stream does not show that a task has vanished. So some waits, in turn, read theirs again. */
const [SAMPLE, SAMPLE_INTERVAL] = [32, 30_000];
/** For how many queues the position of the last stream is remembered. */
const MAX_CURSORS = 1024;
/** The stream of a batch without tasks reaches the end of its queue, and transfers no result. */
const EMPTY_BATCH = "knhk-mesh.no-tasks";

function vanished(queue: string, id: string | undefined): MeshError {
    const summary = `the task ${id} has vanished from ${queue} before its result was read`;
    const help = "it was cleared, forgotten, or lost with the former voters; add it again";
    return new MeshError("not_found", summary, help);
}

/** Waits for the first of `ids`, and returns it with the finished ones that follow it. */
export async function nextFinished(
    client: Client,
    queue: string,
    ids: string[],
    signal: AbortSignal,
): Promise<[Task, ...Task[]]> {
    for (let fence: Task["fence"] = 0; ;) {
        let tasks: [Task];
        try {
            tasks = await client.wait(`results/${escape(queue)}`, {}, signal, { ids, fence });
        } catch (error) {
            if (!hasCode(error, "not_found")) throw error;
            throw vanished(queue, ids[0]);
        }
        const [first] = tasks;
        if (!isOpen(first.state)) return tasks;
        if (first.question && first.fence !== fence) {
            fence = first.fence;
            client.warn(describeQuestion({ queue, id: first.id, question: first.question, fence }));
        }
    }
}

function shellWord(text: string): string {
    return /^[\w./:@][\w./:@-]*$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/** The command that answers this question, and no later one. `signal` is the name of its wait. */
export function replyCommand(asked: Wire["Question"] & { signal?: string | null }): string {
    const { queue, id, fence, signal } = asked;
    if (signal) return `\`knhk-mesh task signal ${queue} ${id} ${shellWord(signal)} TEXT\``;
    return `\`knhk-mesh task reply ${queue} ${id} TEXT --fence ${fence}\``;
}

export function describeQuestion(asked: Wire["Question"]): string {
    return `${asked.id} asks ${JSON.stringify(asked.question)}; answer with ${replyCommand(asked)}`;
}

/** The task as it is now, or undefined if the queue does not have it. */
export async function readTask(
    client: Client,
    queue: string,
    id: string,
    signal?: AbortSignal,
): Promise<Task | undefined> {
    const request = { json: { ids: [id], wait_ms: 0 }, signal };
    try {
        return (await client.askRetrying<Task[]>("POST", `results/${escape(queue)}`, request))[0];
    } catch (error) {
        if (!hasCode(error, "not_found")) throw error;
        return undefined;
    }
}

/** Those of one client. */
class Waits {
    ownPolls = 0;
    readonly streams = new Map<string, SharedStream>();
    readonly cursors = new Map<string, string>();
}

const waitsOf = new WeakMap<Client, Waits>();

/** Waits until a task is done, failed or cancelled, and returns it. */
export async function finished(
    client: Client,
    queue: string,
    id: string,
    signal: AbortSignal,
): Promise<Task> {
    const waits = waitsOf.get(client) ?? new Waits();
    waitsOf.set(client, waits);
    while (waits.ownPolls >= MAX_OWN_POLLS) {
        const stream = waits.streams.get(queue) ?? new SharedStream(client, queue, waits);
        waits.streams.set(queue, stream);
        const task = await stream.wait(id, signal);
        if (task) return task;
    }

    waits.ownPolls++;
    try {
        return (await nextFinished(client, queue, [id], signal))[0];
    } finally {
        waits.ownPolls--;
    }
}

/** Gets the finished task, or nothing if it has to read that again. */
type Sleeper = (task?: Task) => void;

/** Follows the finished tasks of a queue while somebody waits for one. */
class SharedStream {
    /** By id, the oldest first. */
    readonly #sleepers = new Map<string, Set<Sleeper>>();
    readonly #ended = new AbortController();
    #hasBegun = false;
    #error: Error | undefined;

    constructor(
        private readonly client: Client,
        private readonly queue: string,
        private readonly waits: Waits,
    ) {
        void this.#run();
    }

    /** Returns undefined if the stream ends before the task is finished. */
    async wait(id: string, signal: AbortSignal): Promise<Task | undefined> {
        let known: Task | undefined;
        try {
            while (!this.#error) {
                // It listens before it reads, so that no result falls between the two.
                const { woken, stop } = this.#listen(id);
                try {
                    if (this.#hasBegun) known = await this.#read(id, known, signal);
                    if (known && !isOpen(known.state)) return known;
                    if (this.#ended.signal.aborted) return undefined;
                    const task = await abortable(woken, signal);
                    // A page may be older than a retry, or than a new task with this id.
                    if (task?.state === "done" && task.added_ms === known?.added_ms) return task;
                } finally {
                    stop();
                }
            }
            throw this.#error;
        } finally {
            if (this.#sleepers.size === 0) this.#end();
        }
    }

    async #read(id: string, known: Task | undefined, signal: AbortSignal): Promise<Task> {
        const { client, queue } = this;
        const task = await client.untilAnswered(() => readTask(client, queue, id, signal), signal);
        if (task) return task;
        // Tasks rarely vanish alone, so all waits begin anew.
        if (known) this.#end();
        throw vanished(queue, id);
    }

    #listen(id: string): { woken: Promise<Task | undefined>; stop: () => void } {
        let sleeper: Sleeper = ignore;
        const woken = new Promise<Task | undefined>((resolve) => (sleeper = resolve));
        const all = this.#sleepers.get(id) ?? new Set();
        this.#sleepers.delete(id);
        this.#sleepers.set(id, all.add(sleeper));
        return {
            woken,
            stop: () => {
                all.delete(sleeper);
                if (all.size === 0) this.#sleepers.delete(id);
            },
        };
    }

    #wake(id: string, task?: Task): void {
        for (const sleeper of this.#sleepers.get(id) ?? []) sleeper(task);
    }

    #end(): void {
        if (this.#ended.signal.aborted) return;
        this.#ended.abort();
        this.waits.streams.delete(this.queue);
        for (const id of this.#sleepers.keys()) this.#wake(id);
    }

    async #run(): Promise<void> {
        try {
            await this.#follow();
        } catch (error) {
            if (this.#ended.signal.aborted) return;
            // A recovery of the voters invalidates the cursor, so the next stream begins without.
            const hadCursor = this.waits.cursors.delete(this.queue);
            if (!hadCursor || !hasCode(error, "conflict")) this.#error = error as Error;
        }
        this.#end();
    }

    /** Returns when the queue has no unfinished task. */
    async #follow(): Promise<void> {
        let page = await this.#page(this.waits.cursors.get(this.queue), EMPTY_BATCH);
        while (!page.last) page = await this.#page(page.next, EMPTY_BATCH);
        this.#hasBegun = true;
        for (const id of this.#sleepers.keys()) this.#wake(id);

        let sampledAt = now();
        do {
            page = await this.#page(page.next);
            for (const { task } of page.results) this.#wake(task.id, task);
            if (now() - sampledAt >= SAMPLE_INTERVAL) {
                sampledAt = now();
                for (const id of [...this.#sleepers.keys()].slice(0, SAMPLE)) this.#wake(id);
            }
        } while (!page.last);
    }

    async #page(after: string | undefined, batch?: string): Promise<Wire["Results"]> {
        const path = `results/${escape(this.queue)}`;
        const query = { batch, as_finished: true, after };
        const page = await this.client.wait<Wire["Results"]>(path, query, this.#ended.signal);
        if (this.waits.cursors.size >= MAX_CURSORS) this.waits.cursors.clear();
        this.waits.cursors.set(this.queue, page.next);
        return page;
    }
}
