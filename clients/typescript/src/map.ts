// `map`: keeps a window of tasks in a queue, and gives their results in order.
//
// Each task passes these counters in turn:
//
//     pushed -> added -> consumed -> forgotten
//
// Without a batch name, the keeper adds and withdraws them: see map-tasks.ts. A consumed task stays
// for one more window, because a caller that collects the results loses them if a later one throws.
//
// An item that is an error has a position in the window, but no task, and passes no counter.

import { randomBytes } from "node:crypto";
import { EventEmitter, once } from "node:events";

import {
    addPart,
    differing,
    toParts,
    withStoredBodies,
    type Prepared,
    type TaskOptions,
} from "./adding.js";
import type { Client } from "./client.js";
import { nextFinished } from "./completions.js";
import { requireList, type Input, type Wire } from "./data.js";
import { closed, hasCode, MeshError } from "./errors.js";
import { outcomeOf, withdrawal } from "./futures.js";
import type { MapStep } from "./keeper-messages.js";
import { askKeeper, nextId } from "./keeper.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { taskPath } from "./logs.js";
import { PARALLEL_LOADS } from "./payloads.js";
import { QueueReader } from "./queues.js";
import type { Held, Session } from "./session.js";
import { within, type WaitOptions } from "./stalls.js";
import { Stragglers } from "./stragglers.js";
import { abortable, ignore, onAbort, TIMEOUT } from "./time.js";
import { currentTrace } from "./trace.js";
import { encodeValue } from "./values.js";

const DEFAULT_WINDOW = 4096;
/** The most bytes of the bodies in the window, and of the payloads of consumed tasks that stay. */
const MAX_BYTES = 64 << 20;
const CHANGED_BATCH =
    "keep each item at its position, and add new ones at the end. The agent that has added a " +
    "failed or cancelled item may change it. Under another batch name, all items run again";

export interface MapOptions<I = Input>
    extends WaitOptions, Pick<TaskOptions, "attempts" | "limit" | "priority"> {
    /** The tasks `x-1`, `x-2` and so on stay, and a second run does only those without a result. */
    batch?: string;
    /**
     * Yields a `TaskFailed` in the place of a result, instead of throwing it. The same goes for an
     * item that is an error, as from an earlier `map`, or that cannot be sent.
     */
    returnErrors?: boolean;
    /** How many items are read ahead. The default is 4,096. */
    window?: number;
    /** How many tokens of a throttle the task of an item takes. The default is 1. */
    weight?: number | ((item: I) => number);
}

export const MAP_OPTIONS = [
    "batch",
    "returnErrors",
    "window",
    "weight",
    "timeout",
    "attempts",
    "limit",
    "priority",
] as const;

/** Lets the timeout of a wait for one of several tasks say which one that is. */
async function naming<T>(id: string | undefined, wait: Promise<T>): Promise<T> {
    try {
        return await wait;
    } catch (error) {
        if (!hasCode(error, "timeout")) throw error;
        throw new MeshError("timeout", `${error.summary}; ${id} is unfinished`, error.help, { id });
    }
}

/** It is a lease of its session, so that its tasks are cancelled when the program ends. */
export class Mapper<I extends Input | bigint> implements Held {
    readonly isGranted = true;
    readonly #client: Client;
    readonly #prefix: string;
    readonly #changes = new EventEmitter();
    readonly #closing = new AbortController();
    readonly #unsent: Prepared[] = [];
    readonly #unread: string[] = [];
    readonly #stragglers: Stragglers;
    /** By the position of each item that is not yielded: the bytes of its body, or its error. */
    readonly #window = new Map<number, number | Error>();
    #yielded = 0;
    #bytes = 0;
    #pushed = 0;
    #added = 0;
    #consumed = 0;
    #forgotten = 0;
    /** The bytes of each consumed task that stays, the oldest first, and their sum. */
    readonly #recent: number[] = [];
    #recentBytes = 0;
    /** Whether an error ends the map. Its finished tasks then stay. */
    #hasFailed = false;
    /** What the items have thrown or yielded. It belongs to the caller, or to an earlier map. */
    #errorOfItems: unknown;
    #isFed = false;
    #isSent = false;
    #ending: Promise<void> | undefined;

    constructor(
        private readonly session: Session,
        private readonly queue: string,
        private readonly items: Iterable<I> | AsyncIterable<I>,
        private readonly options: MapOptions<I>,
    ) {
        requireList("items", items);
        if (!((options.window ?? 1) >= 1)) throw new RangeError("the window must be at least 1");
        this.#client = session.client;
        this.#stragglers = new Stragglers(session.client, queue, this.#unread);
        this.#prefix = options.batch ?? `map-${randomBytes(6).toString("hex")}`;
    }

    /** An error of the items, or of adding one, comes after the results before it. */
    async *results(): AsyncGenerator<unknown, void> {
        const [id, { signal }] = [nextId(), this.options];
        signal?.throwIfAborted();
        this.session.useKeeper();
        this.session.leases.set(id, this);
        const feeding = this.#feed().finally(() => this.#change(() => (this.#isFed = true)));
        const sending = this.#send().finally(() => this.#change(() => (this.#isSent = true)));
        const forgetting = this.#forget();
        for (const it of [feeding, sending, forgetting]) it.catch(ignore);
        // After an abort, the program may never ask for another result.
        const stopListening = onAbort(signal, () => this.stop());
        try {
            for (;;) {
                await this.#until(() => this.#hasNext || this.#isSent, signal);
                if (!this.#hasNext) break;
                yield* this.#errors();
                if (this.#added > this.#consumed) yield* this.#next();
            }
            await sending;
            await feeding;
        } catch (error) {
            // After an abort or `close`, the caller wants no result.
            if (!this.#closing.signal.aborted) this.#keepResults(error);
            throw error;
        } finally {
            stopListening();
            this.stop();
            // A named batch has nothing to withdraw, and only completes its last add.
            await (this.#ending ?? abortable(sending, AbortSignal.timeout(TIMEOUT)).catch(ignore));
            this.session.leases.delete(id);
        }
    }

    /** Lets the keeper withdraw what is left. The tasks of a batch go on for its next run. */
    stop(): undefined {
        this.#closing.abort(this.options.signal?.reason ?? closed());
        if (this.options.batch !== undefined) return;
        const step = {
            name: "end",
            consumed: this.#consumed,
            keepsResults: this.#hasFailed,
        } as const;
        this.#ending ??= this.#askKeeper(step).catch(ignore);
    }

    #askKeeper(step: MapStep, signal?: AbortSignal): Promise<void> {
        const { session, queue } = this;
        return askKeeper(
            { kind: "map", session: session.id, queue, prefix: this.#prefix, step },
            signal,
        );
    }

    #change(change: () => unknown): void {
        change();
        this.#changes.emit("change");
    }

    async #until(isTrue: () => boolean, signal: AbortSignal | undefined): Promise<void> {
        signal?.throwIfAborted();
        while (!isTrue()) await abortable(once(this.#changes, "change"), signal);
    }

    get #hasNext(): boolean {
        return this.#added > this.#consumed || this.#window.get(this.#yielded + 1) instanceof Error;
    }

    async #feed(): Promise<void> {
        const { window = DEFAULT_WINDOW, returnErrors } = this.options;
        const hasRoom = (): boolean => this.#window.size < window && this.#bytes < MAX_BYTES;
        let position = 0;
        let unsendable;
        try {
            for await (const item of this.items) {
                const entry = this.#push(item, ++position);
                if (entry instanceof Error && !returnErrors) {
                    if (entry !== item) unsendable = entry;
                    throw entry;
                }
                this.#change(() => this.#window.set(position, entry));
                await this.#until(hasRoom, this.#closing.signal);
            }
        } catch (error) {
            if (error !== unsendable) this.#errorOfItems = error;
            throw error;
        }
    }

    /** Returns the bytes of the item's task, or why it gets none. */
    #push(item: I, position: number): number | Error {
        if (item instanceof Error) return item;
        let body, type;
        try {
            ({ data: body, type } = encodeValue(item));
        } catch (error) {
            if (error instanceof Error) return error;
            throw error;
        }

        const { attempts, limit, priority, weight, batch } = this.options;
        const own = {
            // A batch leaves the id of a failed item free for its next run.
            id: `${this.#prefix}-${batch === undefined ? this.#pushed + 1 : position}`,
            weight: typeof weight === "function" ? weight(item) : weight,
        };
        this.#pushed++;
        this.#bytes += body.length;
        this.#unsent.push({ attempts, limit, priority, body, type, ...own });
        return body.length;
    }

    async #send(): Promise<void> {
        const [client, { queue }, { signal }] = [this.#client, this, this.#closing];
        const retried = await this.#unsuccessful();
        for (;;) {
            await this.#until(() => this.#unsent.length > 0 || this.#isFed, signal);
            const group = await this.#nextGroup();
            if (group.length === 0) return;
            for (const part of await toParts(client, queue, group, signal)) {
                signal.throwIfAborted();
                if (this.options.batch === undefined) {
                    await this.#askKeeper(
                        { name: "add", tasks: part, trace: currentTrace() },
                        signal,
                    );
                } else {
                    const ids = await this.#addToBatch(part, retried);
                    await Promise.all(
                        ids.filter((id) => retried.has(id)).map((id) => this.#retry(id)),
                    );
                }
                for (const { id = "" } of group.splice(0, part.length)) this.#unread.push(id);
                this.#change(() => (this.#added += part.length));
            }
        }
    }

    async #nextGroup(): Promise<Prepared[]> {
        const [client, { queue }, { signal }] = [this.#client, this, this.#closing];
        const group = this.#unsent.splice(0, MAX_BATCH_TASKS);
        if (this.options.batch === undefined) return group;
        return client.untilAnswered(() => withStoredBodies(client, queue, group, signal), signal);
    }

    /** A changed item replaces a task that has no result. */
    async #addToBatch(part: object[], unsuccessful: Set<string>): Promise<string[]> {
        const [client, { queue, options }, { signal }] = [this.#client, this, this.#closing];
        const add = (): Promise<string[]> =>
            client.untilAnswered(() => addPart(client, queue, part), signal);
        try {
            return await add();
        } catch (error) {
            if (!hasCode(error, "conflict")) throw error;
            const ids = await differing(client, queue, part);
            if (ids.length === 0) throw error;
            const kept = ids.find((id) => !unsuccessful.has(id));
            // A task may have been retried since the start of this run.
            if (kept === undefined && (await this.#haveFailed(ids))) {
                const { method, path, json } = withdrawal(queue, ids, true);
                await client.askRetrying(method, path, { json });
                // The tasks of another node or agent stay.
                if ((await differing(client, queue, part)).length === 0) {
                    for (const id of ids) unsuccessful.delete(id);
                    return add();
                }
            }
            const summary = `the batch ${options.batch} of ${queue} has ${kept ?? ids[0]} with another item`;
            throw new MeshError("conflict", summary, CHANGED_BATCH, { ids });
        }
    }

    async #haveFailed(ids: string[]): Promise<boolean> {
        const get = (id: string): Promise<Wire["Task"]> =>
            this.#client.askRetrying("GET", taskPath("tasks", this.queue, id), {});
        const tasks = await Promise.all(ids.map(get));
        return tasks.every((it) => it.state === "failed" || it.state === "cancelled");
    }

    /** The ids that have failed or were cancelled in an earlier run. */
    async #unsuccessful(): Promise<Set<string>> {
        if (this.options.batch === undefined) return new Set();
        const reader = new QueueReader(this.#client, this.queue, this.#closing.signal);
        const failed = await reader.list({ state: "failed", batch: this.options.batch });
        const cancelled = await reader.list({ state: "cancelled", batch: this.options.batch });
        return new Set([...failed, ...cancelled].map((it) => it.id));
    }

    async #retry(id: string): Promise<void> {
        try {
            await this.#client.askRetrying("POST", taskPath("tasks", this.queue, id), {
                json: { action: "retry" },
            });
        } catch (error) {
            // Somebody else has retried it, and it is done.
            if (!hasCode(error, "conflict")) throw error;
        }
    }

    /** Yields the items at the start of the window that have no task. */
    *#errors(): Generator<Error, void> {
        for (;;) {
            const first = this.#window.get(this.#yielded + 1);
            if (!(first instanceof Error)) return;
            this.#change(() => this.#window.delete(++this.#yielded));
            yield first;
        }
    }

    async *#next(): AsyncGenerator<unknown, void> {
        const [client, { queue, options }] = [this.#client, this];
        const ids = this.#unread.slice(0, MAX_BATCH_TASKS);
        const waiting = within(client, queue, options, (it) =>
            nextFinished(client, queue, ids, it),
        );
        const tasks = await this.#stragglers.watch(naming(ids[0], waiting));
        this.#unread.splice(0, tasks.length);
        while (tasks.length > 0) {
            const loads = tasks.splice(0, PARALLEL_LOADS).map((it) => this.#load(it));
            for (const { outcome, resultBytes } of await Promise.all(loads)) {
                yield* this.#errors();
                if (outcome instanceof Error && !options.returnErrors) throw outcome;

                const bodyBytes = Number(this.#window.get(this.#yielded + 1));
                this.#bytes -= bodyBytes;
                this.#consume(bodyBytes + resultBytes);
                this.#change(() => this.#window.delete(++this.#yielded));
                yield outcome;
            }
        }
    }

    async #load(task: Wire["Task"]): Promise<{ outcome: unknown; resultBytes: number }> {
        let resultBytes = 0;
        const count = (bytes: number): void => void (resultBytes = bytes);
        const outcome = await outcomeOf(this.#client, this.queue, task, this.options.signal, count);
        return { outcome, resultBytes };
    }

    #consume(bytes: number): void {
        const { window = DEFAULT_WINDOW } = this.options;
        this.#consumed++;
        this.#recent.push(bytes);
        this.#recentBytes += bytes;
        while (this.#recent.length > window || this.#recentBytes > MAX_BYTES)
            this.#recentBytes -= this.#recent.shift() ?? 0;
    }

    /** Lets the finished tasks stay, and tells in `error` how a second run gets their results. */
    #keepResults(error: unknown): void {
        if (this.options.batch !== undefined || this.#added === 0) return;
        this.#hasFailed = true;
        if (!(error instanceof Error) || !Object.isExtensible(error)) return;

        const batch = this.#prefix;
        const remedy = `The other results of ${this.queue} stay: to use them, pass batch: "${batch}"`;
        error.stack += `\n${remedy}`;
        if (error === this.#errorOfItems) return;

        const details = error instanceof MeshError ? error.details : {};
        Object.assign(error, { details: { ...details, batch } });
        error.message += `. ${remedy}`;
        if (error instanceof MeshError) Object.assign(error, { help: `${error.help}. ${remedy}` });
    }

    get #forgettable(): number {
        return this.#consumed - this.#recent.length;
    }

    async #forget(): Promise<void> {
        const { signal } = this.#closing;
        while (this.options.batch === undefined) {
            await this.#until(() => this.#forgettable > this.#forgotten, signal);
            const last = this.#forgettable;
            await this.#askKeeper({ name: "forget", last }, signal);
            this.#forgotten = last;
        }
    }
}
