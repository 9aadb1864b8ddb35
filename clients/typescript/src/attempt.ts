// Holds the lease of a task while a worker runs it.
//
// A task may run twice anyway. So unlike a claim, an attempt goes on while no leader answers, and
// is lost only when the leader says so, or at its time limit.

import type { Writable } from "node:stream";
import { inspect } from "node:util";
import type { Action } from "./actions.js";
import { decode, escape, nonce, requireList, serialize } from "./data.js";
import type { Data, Input, Wire } from "./data.js";
import { Empty, hasCode, Lost, MeshError, STOPPING, TRANSIENT } from "./errors.js";
import { takeRequest, type Duty, type TakeDuty } from "./keeper-messages.js";
import { tellKeeper } from "./keeper.js";
import { Lease, type Claim } from "./lease.js";
import { Output, taskPath } from "./logs.js";
import { load } from "./payloads.js";
import type { Session } from "./session.js";
import { moment, ms, now, RETRY, sleep, TIMEOUT, type Abortable, type Duration } from "./time.js";

/** How long one request waits for a task. */
const WAIT = 60_000;
/**
 * An abort has no known cause. It costs an attempt only if the task has run for MIN_RUN, and this
 * process has already given it back FREE_ABORTS times.
 */
const [MIN_RUN, FREE_ABORTS] = [100, 2];
/** The most entries in each of the two tables below. */
const MAX_REMEMBERED = 1024;
/** Tells this process apart from other workers of the same name. */
const WORKER = nonce();

const aborts = new Map<string, number>();
/** When the pause of this worker ends, for each queue. */
const pauses = new Map<string, number>();

/** A task that this program holds. */
export interface Attempt extends Claim {
    readonly id: string;
    readonly body: Data;
    /** 1 for the first attempt. */
    readonly number: number;
    /** Who has signed the task: the name of a node, or `agent@node`. Null if it is unsigned. */
    readonly author: string | null;
    /** If the task belongs to a trace: the parent for the work on it. */
    readonly traceparent: string | null;
    /** The log of this attempt, for `write`, `pipe` and `new Console`. */
    readonly stdout: Writable;
    /** The same for errors. The stack of an error that fails the attempt is added to it. */
    readonly stderr: Writable;
}

/** Does a task. What it returns is the result, and what it throws fails the attempt. */
export type Handler<T extends Input | void = Input | void> = (task: Attempt) => T | Promise<T>;

export interface TakeOptions extends Abortable {
    /** How long to wait for a task. By default there is no limit. */
    wait?: Duration;
    /** Stops waiting as soon as no task of the queue waits or is held. */
    untilEmpty?: boolean;
    /** If the program dies, the task is free after so long. The default is 30 s. */
    ttl?: Duration;
    /** Takes only tasks that one of these nodes has signed, by their ids or names. */
    authors?: readonly string[];
}

export const TAKE_OPTIONS = ["wait", "untilEmpty", "ttl", "authors"] as const;

function describe(error: unknown): string {
    const text = error instanceof Error ? `${error.name}: ${error.message}` : inspect(error);
    // The round trip replaces half of a surrogate pair.
    return Buffer.from(text.slice(-1000)).toString();
}

export class AttemptLease extends Lease implements Attempt {
    id = "";
    body: Data = "";
    number = 0;
    author: string | null = null;
    traceparent: string | null = null;
    readonly #wait: number;
    #task: Wire["Task"] | undefined;
    #path = "";
    #output: Output | undefined;
    #error: string | undefined;
    #began = Infinity;
    #ends = Infinity;
    #hasWarned = false;

    /** `taking` ends the wait for a task, and not the work on it. */
    constructor(
        session: Session,
        private readonly queue: string,
        private readonly options: TakeOptions,
        private readonly taking = options.signal,
    ) {
        super(session, ms(options.ttl ?? 30_000), options.signal);
        this.#wait = ms(options.wait ?? Infinity);
        requireList("authors", options.authors);
        if (options.authors && !(options.authors.length > 0 && options.authors.every(Boolean))) {
            throw new MeshError(
                "usage",
                "the list of authors is empty",
                "leave it out to take any task",
            );
        }
    }

    run<T extends Input | void>(handler: Handler<T>): Promise<T> {
        if (typeof handler !== "function")
            throw new TypeError("the second argument is the work to do");
        const begin = (): T | Promise<T> => {
            this.#began = now();
            return handler(this);
        };
        const work = (): T | Promise<T> => {
            if (this.#task?.body_file) return this.#loadBody(this.#task).then(begin);
            this.body = decode(this.#task?.body ?? "");
            return begin();
        };
        return this.hold(work, (result) => {
            const data = result === undefined ? "" : serialize(result);
            const finish = this.#action("finish");
            finish.result = { queue: this.queue, data };
            return finish;
        });
    }

    get stdout(): Writable {
        return this.#openOutput().stdout;
    }

    get stderr(): Writable {
        return this.#openOutput().stderr;
    }

    #openOutput(): Output {
        if (this.#output) return this.#output;
        this.#output = new Output(taskPath("logs", this.queue, this.id), this.fence);
        void this.#output.sendUntil(this.client, () => this.lost || this.completion !== undefined);
        return this.#output;
    }

    protected async take(): Promise<void> {
        const { client, ttl, taking: signal } = this;
        const { untilEmpty = false, authors } = this.options;
        const path = `attempts/${escape(this.queue)}`;
        const duty: TakeDuty = {
            kind: "take",
            id: this.keeperId,
            session: this.session.id,
            ttl,
            at: this.renewedAt,
            path,
            nonce: this.nonce,
            worker: WORKER,
            untilEmpty,
            authors: authors?.join(",") ?? "",
        };
        tellKeeper(duty);
        const end = now() + this.#wait;
        for (let failedAt; ;) {
            const wait_ms = Math.round(Math.max(0, Math.min(end - now(), WAIT)));
            const { query, json } = takeRequest(duty, wait_ms);
            const request = { query, json, waiting: wait_ms + 1000, signal };
            let taken;
            try {
                taken = await client.ask<Wire["Taken"]>("POST", path, request);
            } catch (error) {
                failedAt ??= now();
                if (!hasCode(error, ...TRANSIENT) || now() > Math.max(end, failedAt + TIMEOUT))
                    throw error;
                await sleep(RETRY, signal);
                continue;
            }
            this.#warnOf(taken);
            if (taken.task) return this.#adopt(taken.task);
            if ((taken.empty && untilEmpty) || now() >= end) {
                const why = taken.empty ? "waits or is held" : "is ready";
                const whom = taken.paused ? " for this worker, which is paused" : "";
                throw new Empty(
                    "empty",
                    `no task of ${this.queue} ${why}${whom}`,
                    "add tasks, or wait longer",
                );
            }
        }
    }

    #warnOf({ paused, rejected }: Wire["Taken"]): void {
        const { queue, client } = this;
        if (rejected)
            client.warn(`the task ${rejected.id} of ${queue} is not run: ${rejected.reason}`);
        if (!paused) return;
        if (now() + paused.left_ms > (pauses.get(queue) ?? -Infinity) + 1000) {
            client.warn(
                `this worker pauses for ${Math.ceil(paused.left_ms / 1000)} s, because ${paused.failures} ` +
                    `tasks of ${queue} failed here in a row while other workers succeed; ` +
                    `\`knhk-mesh task list ${queue}\` shows the errors`,
            );
        }
        if (pauses.size >= MAX_REMEMBERED) pauses.clear();
        pauses.set(queue, now() + paused.left_ms);
    }

    #adopt(task: Wire["Task"]): void {
        this.#task = task;
        this.#path = taskPath("tasks", this.queue, task.id);
        this.id = task.id;
        this.fence = task.fence;
        this.number = task.attempts;
        this.author = task.author;
        this.traceparent = task.traceparent ?? null;
        this.renewedAt = moment();
        this.#ends = now() + task.limit_ms;
    }

    /** Retries while no node can serve the body, because a failure costs an attempt. */
    async #loadBody(task: Wire["Task"]): Promise<void> {
        for (;;) {
            try {
                this.body = (await load(this.client, task, "body", this.signal)) ?? "";
                return;
            } catch (error) {
                if (!hasCode(error, "unavailable", "unreachable")) throw error;
            }
            await sleep(RETRY, this.signal);
        }
    }

    #action(action: "finish" | "release" | "fail", error?: string): Action {
        const json = { action, error, fence: this.fence, ttl_ms: this.ttl };
        return { method: "POST", path: this.#path, json, logs: this.#output?.actions(true) };
    }

    protected renewal(): Duty {
        const { keeperId: id, ttl, fence, renewedAt: at } = this;
        return { kind: "attempt", id, session: this.session.id, ttl, at, path: this.#path, fence };
    }

    protected release(): Action {
        if (!this.#task) {
            const path = `attempts/${escape(this.queue)}`;
            return { method: "DELETE", path, query: { nonce: this.nonce } };
        }
        return this.#action(this.#error === undefined ? "release" : "fail", this.#error);
    }

    protected hasExpired(): boolean {
        // The limit does not run out while the leaders are absent, so a result waits for them.
        if (now() < this.#ends || this.completion) return false;
        this.#error ??= "the attempt reached its time limit";
        return true;
    }

    protected lostError(): Lost {
        const summary = `the task ${this.id} was cancelled, took too long, or could not be kept`;
        return new Lost("lost", summary, "take the next task");
    }

    protected override noteFailure(code: string, message: string): void {
        if (this.timeLeft > 0) return;
        if (!TRANSIENT.includes(code) && !STOPPING.includes(code)) {
            // The node answers, and has refused the request for a whole lease.
            this.client.warn(`the task ${this.id} is given up: ${message}`);
            this.lose();
        } else if (!this.#hasWarned) {
            this.#hasWarned = true;
            this.client.warn(`the task ${this.id} goes on without its lease: ${message}`);
        }
    }

    protected override noteError(error: unknown): void {
        let text = describe(error);
        if (this.isLost()) {
            // `fail` lets the node store the log at once.
            text = "the attempt was lost";
        } else if (this.completion) {
            // A node without storage is not the fault of the task, which is released.
            if (hasCode(error, "lost", "quota_exceeded", "disk_full", "no_store")) return;
            text = `the result cannot be stored: ${error instanceof MeshError ? error.summary : text}`;
        } else if (this.caller?.aborted && error === this.caller.reason) {
            if (this.#began === Infinity) return;
            if (!(error instanceof Error && error.name === "TimeoutError")) {
                if (!this.#isAbortedAgain()) return;
                text = "AbortError: the worker has aborted the task repeatedly";
            }
        }
        this.#error ??= text;
        this.stderr.write(`${inspect(error)}\n`);
    }

    #isAbortedAgain(): boolean {
        if (now() - this.#began < MIN_RUN) return false;
        const key = `${this.queue}/${this.id}/${this.#task?.number}`;
        if (aborts.size >= MAX_REMEMBERED) aborts.clear();
        const count = (aborts.get(key) ?? 0) + 1;
        aborts.set(key, count);
        return count > FREE_ABORTS;
    }
}
