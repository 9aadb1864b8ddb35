// Holds the lease of a task while a worker runs it.
//
// A task may run twice anyway. So unlike a claim, an attempt goes on while no leader answers, and
// is lost only when the leader says so, or at its time limit.

import type { Writable } from "node:stream";
import { inspect } from "node:util";
import { crashReport, perform, storeResult, type Action } from "./actions.js";
import type { CallerContext } from "./context.js";
import { decode, escape, nonce, requireList, toJson } from "./data.js";
import type { Data, Input, Wire } from "./data.js";
import { chooseEnding, GiveUp, membersOf, tail, WaitingForSignal, type Ending } from "./endings.js";
import { Empty, hasCode, Lost, MeshError, STOPPING, TRANSIENT } from "./errors.js";
import { MAX_SHARED_RESULT } from "./exchanges.js";
import type { Stop } from "./exit.js";
import { TAKE_WAIT, takeRequest, type Duty, type TakeDuty } from "./keeper-messages.js";
import { tellKeeper } from "./keeper.js";
import { Lease, type Claim } from "./lease.js";
import type { TaskList } from "./lists.js";
import { Output, taskPath } from "./logs.js";
import type { Reply } from "./models.js";
import { load, MAX_INLINE, store } from "./payloads.js";
import type { Session } from "./session.js";
import { Observers } from "./observers.js";
import { Start } from "./start.js";
import { Steps, type WaitForOptions } from "./steps.js";
import { Subtasks, type SubtaskOptions } from "./subtasks.js";
import { moment, ms, now, RETRY, sleep, TIMEOUT, type Abortable, type Duration } from "./time.js";
import { inTraceOfTask } from "./trace.js";
import { decodeValue, encodeValue, JSON_TYPE, serialize } from "./values.js";

/**
 * An abort has no known cause. It costs an attempt only if the task has run for MIN_RUN, and this
 * process has already given it back FREE_ABORTS times.
 */
const [MIN_RUN, FREE_ABORTS] = [100, 2];
/** By these words, the leader knows the error of an attempt that it has ended at its time limit. */
const TIME_LIMIT = "the attempt reached its time limit";
/** The most entries in each of the two tables below. */
const MAX_REMEMBERED = 1024;
/** Tells this process apart from other workers of the same name. */
const WORKER = nonce();
/** The attempts of `work` end with the process, so they have an id of their own. */
const LOOP_WORKER = nonce();

const aborts = new Map<string, number>();
/** When the pause of this worker ends, for each queue. */
const pauses = new Map<string, number>();
/** How many calls of handlers have begun in this process, and how many of them have ended. */
const calls = { begun: 0, ended: 0 };

/** A task that this program holds. */
export interface Attempt extends Claim {
    readonly queue: string;
    readonly id: string;
    readonly body: Data;
    /** The body as it was given to `map` or `submit`: a text, bytes or a JSON value. */
    readonly value: unknown;
    /** The last value that an attempt has saved, decoded from its stored form, or undefined. */
    readonly checkpoint: unknown;
    /** The questions of earlier attempts with their answers, the oldest first. */
    readonly replies: readonly Reply[];
    /** Saves a value that later attempts get as `checkpoint`. */
    readonly saveCheckpoint: (value: Input) => Promise<void>;
    /**
     * Runs a task for each item, and returns the results in order, or throws `TaskFailed`.
     *
     * While they are unfinished, it throws `WaitingForSubtasks`, and this task holds no slot and
     * uses no attempt. **The handler then starts again**, and has to ask for the same items. Keep a
     * model's plan in a step for that.
     */
    readonly subtasks: <R = unknown, I extends Input | bigint = Input>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options?: SubtaskOptions<I>,
    ) => Promise<R[]>;
    /**
     * Calls `run`, and stores its result under `name`. A later start gets that without the call. The
     * value is always the stored one, so a `Date` is a text, and undefined is null.
     *
     * If `run` throws, nothing is stored. A name can return once in a start: put the round into it.
     */
    readonly step: <T>(name: string, run: () => T | Promise<T>) => Promise<T>;
    /**
     * Returns the value of the `signal` with this name, or null after `timeout`.
     *
     * Until then, it throws `WaitingForSignal` once the running steps are stored, and this task holds
     * no slot and uses no attempt. **The handler then starts again.**
     */
    readonly waitFor: <T = unknown>(name: string, options?: WaitForOptions) => Promise<T | null>;
    /**
     * Returns the result of the newest done task with the same key, or null if there is none. Each start
     * gets the same. The queue then keeps the last result of this key until it is forgotten.
     */
    readonly previous: <T = unknown>() => Promise<T | null>;
    /** The priority of the task, which subtasks get only if it is passed on. */
    readonly priority: number;
    /** The key by which the task is ordered, or null. */
    readonly key: string | null;
    /** The name of a node whose writes from before the task have not arrived in time, or null. */
    readonly missingWrites: string | null;
    /** For a subtask: the queue of the task that has added it, a `/`, and its id. Or else null. */
    readonly parent: string | null;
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

/**
 * Does a task. What it returns is the result, and what it throws fails the attempt.
 * See also `RetryLater`, `GiveUp` and `NeedsInput`.
 */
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
    const show = (it: unknown): string =>
        it instanceof Error ? `${it.name}: ${it.message}` : inspect(it);
    // The message of a group, such as "All promises were rejected", names no cause.
    if (error instanceof AggregateError && error.errors.length > 0)
        return tail(`${show(error)} (${membersOf(error).map(show).join("; ")})`);
    return tail(show(error));
}

export class AttemptLease extends Lease implements Attempt {
    queue: string;
    id = "";
    body: Data = "";
    #checkpoint: unknown;
    #hasReadCheckpoint = false;
    replies: readonly Reply[] = [];
    number = 0;
    author: string | null = null;
    traceparent: string | null = null;
    /** What the handler has thrown instead of a result. */
    ending: Ending | undefined;
    /** Whether it was given back unrun, because its time to begin had passed. */
    wasOverdue = false;
    readonly #queues: readonly string[];
    readonly #isLoop: boolean;
    readonly #wait: number;
    #task: Wire["Task"] | undefined;
    #path = "";
    #output: Output | undefined;
    #start: Start | undefined;
    #steps: Steps | undefined;
    #subtasks: Subtasks | undefined;
    #error: string | undefined;
    #began = Infinity;
    #ends = Infinity;
    #hasWarned = false;
    #isListed = false;
    #isEnding = false;
    /** How many calls had ended when this one began. */
    #earlierCalls = 0;
    /** Whether the process ends now, and another task may be the cause. */
    #sharesCrash = false;

    /** `work` passes `taking`, which ends the wait for a task, and not the work on it. */
    constructor(
        session: Session,
        queues: string | readonly string[],
        private readonly options: TakeOptions,
        private readonly taking?: AbortSignal,
        private readonly list?: TaskList,
    ) {
        super(session, ms(options.ttl ?? 30_000), options.signal);
        this.#wait = ms(options.wait ?? Infinity);
        this.#isLoop = taking !== undefined;
        this.#queues = typeof queues === "string" ? [queues] : queues;
        const [first, ...others] = this.#queues;
        if (first === undefined || others.some((it) => /^$|[,\n]/.test(it))) {
            throw new MeshError(
                "usage",
                `${inspect(queues)} is not a list of queues`,
                "pass 1 to 16 names",
            );
        }
        this.queue = first;
        requireList("authors", options.authors);
        if (options.authors && !(options.authors.length > 0 && options.authors.every(Boolean))) {
            throw new MeshError(
                "usage",
                "the list of authors is empty",
                "leave it out to take any task",
            );
        }
    }

    /** Rejects with `ending` once the node has it. */
    async run<T extends Input | void>(handler: Handler<T>, context: CallerContext): Promise<T> {
        if (typeof handler !== "function")
            throw new TypeError("the second argument must be a function");
        const callInContext = (task: Attempt): T | Promise<T> =>
            context.runInCopy(() => inTraceOfTask(task.traceparent, () => handler(task)));
        const result = await this.hold(
            () => this.#call(callInContext),
            (it) => this.#completion(it),
        );
        if (this.ending) throw this.ending;
        return result as T;
    }

    async #call<T extends Input | void>(handler: Handler<T>): Promise<T | undefined> {
        // The handler of another slot may have blocked the event loop since the take. The keeper
        // knows of this attempt by now, so `isLost` hears of any decision to give it back.
        if (this.isLost() || this.isRevoked || (this.#isListed && this.list?.isOverdue)) {
            this.wasOverdue = true;
            throw this.lostError();
        }

        this.#earlierCalls = calls.ended;
        calls.begun++;
        try {
            return await this.#loadAndCall(handler);
        } finally {
            calls.ended++;
        }
    }

    async #loadAndCall<T extends Input | void>(handler: Handler<T>): Promise<T | undefined> {
        const task = this.#task;
        const bodyFile = task?.body == null ? task?.body_file : null;
        if (task && (bodyFile ?? task.checkpoint_file ?? task.checkpoint) != null)
            await this.#loadBody(task);
        else this.body = decode(task?.body ?? "");
        this.#began = now();
        try {
            const result = await handler(this);
            if (this.#start) this.ending = await this.#start.settle(false, this.signal);
            if (this.ending) {
                const call = this.ending instanceof WaitingForSignal ? "waitFor" : "subtasks";
                const thrown = call === "waitFor" ? "WaitingForSignal" : "WaitingForSubtasks";
                this.client.warn(
                    `the task ${this.id} of ${this.queue} has caught ${thrown}, or has not ` +
                        `awaited \`${call}\`. Its result is ignored, and it starts again later`,
                );
            }
            return result;
        } catch (thrown) {
            if (this.#start) this.ending = await this.#start.settle(true, this.signal);
            if (this.ending) return;

            const members = membersOf(thrown).map((it) => this.#subtasks?.asFinal(it) ?? it);
            const error = chooseEnding(members);
            if (!error) throw thrown;
            if (error.checkpoint !== undefined) await this.saveCheckpoint(error.checkpoint);
            if (error instanceof GiveUp)
                this.stderr.write(`${inspect(error.cause ?? error.message)}\n`);
            this.ending = error;
        }
    }

    #completion(result: unknown): Action {
        const action = this.#action("finish");
        const json = action.json ?? {};
        if (this.ending) return { ...action, json: { ...json, ...this.ending.fields } };

        // A handler need not return anything.
        const typed = this.#task?.body_type ? encodeValue(result ?? null, this.body) : undefined;
        const data = typed?.data ?? (result === undefined ? "" : serialize(result));
        const isJson = typeof data === "string" && typeof result !== "string" && data !== "";
        // `task run` prints JSON as a line, and a result without a type as it is.
        json.result_type = typed?.type ?? (isJson ? JSON_TYPE : undefined);
        action.result = { queue: this.queue, data };
        return action;
    }

    /** Only the first try may share a request. By the second, the slot may have another list. */
    protected override async send(action: Action): Promise<unknown> {
        if (this.#isEnding || !this.isGranted) return super.send(action);
        this.#isEnding = true;
        const {
            list,
            session: { exchanges },
        } = this;
        const result = await this.#sharedResult(action);

        const fitsList = this.number === 1 && this.#task?.max_attempts !== 1;
        // After an abort, the slot no longer waits for this result.
        if (result && fitsList && list?.wantsResult && !this.caller?.aborted) {
            if (await list.addResult(result)) return;
        } else if (this.#isListed) {
            // Any other outcome ends the list, because it may pause the worker or hold the queue.
            // The earlier results go first, since the leader counts failures in a row.
            await list?.close();
        } else if (result && (await exchanges.finishWithOthers(this.queue, result))) {
            return;
        }
        return super.send(action);
    }

    /** The JSON of a result that can share a request: it is short, and no output goes before it. */
    async #sharedResult(action: Action): Promise<string | undefined> {
        if (!action.result || action.before?.length) return undefined;
        if (Buffer.byteLength(action.result.data) > MAX_INLINE) return undefined;

        await storeResult(this.client, action);
        const { result, result_type } = action.json ?? {};
        const json = toJson({ id: this.id, fence: this.fence, result, result_type });
        return Buffer.byteLength(json) <= MAX_SHARED_RESULT ? json : undefined;
    }

    /** Renews an attempt from a list, so that it counts. If that fails, the keeper does it. */
    async #confirm(): Promise<void> {
        if (this.#isEnding || this.wasOverdue) return;
        const json = { action: "renew", fence: this.fence, ttl_ms: this.ttl };
        try {
            await perform(this.client, { method: "POST", path: this.#path, json });
        } catch (error) {
            if (hasCode(error, "lost", "not_found") && !this.#isEnding) this.lose();
        }
    }

    get #worker(): number {
        return this.#isLoop ? LOOP_WORKER : WORKER;
    }

    get untilLimit(): number {
        return Math.max(0, this.#ends - now());
    }

    get checkpoint(): unknown {
        this.#hasReadCheckpoint = true;
        return this.#checkpoint;
    }

    set checkpoint(value: unknown) {
        this.#checkpoint = value;
    }

    get priority(): number {
        return this.#task?.priority ?? 0;
    }

    get key(): string | null {
        return this.#task?.key ?? null;
    }

    get missingWrites(): string | null {
        return this.#task?.missing_writes ?? null;
    }

    get parent(): string | null {
        return this.#task?.parent ?? null;
    }

    get value(): unknown {
        return decodeValue(this.body, this.#task?.body_type);
    }

    readonly saveCheckpoint = async (value: Input): Promise<void> => {
        this.#start?.leaveAgain();
        this.#subtasks?.noteCheckpoint();
        const [{ client, queue, fence, signal }, { data, type }] = [this, encodeValue(value)];
        const json = {
            fence,
            checkpoint_type: type,
            ...(await store(client, queue, "checkpoint", data, signal)),
        };
        await client.askRetrying("PUT", taskPath("checkpoints", queue, this.id), { json, signal });

        // This attempt has to see what a later one will, such as a text in the place of a date.
        this.#checkpoint = decodeValue(typeof data === "string" ? data : Buffer.from(data), type);
    };

    readonly subtasks = <R, I extends Input | bigint>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options: SubtaskOptions<I> = {},
    ): Promise<R[]> => {
        const subtasks = (this.#subtasks ??= new Subtasks(
            this.client,
            this.queue,
            this.#takenTask(),
            this.#openStart(),
            this.signal,
            () => this.#hasReadCheckpoint,
        ));
        const read = (): Promise<unknown> => subtasks.readOrAdd(queue, items, options);
        return this.#readOrLeave("subtasks", read) as Promise<R[]>;
    };

    readonly step = <T>(name: string, run: () => T | Promise<T>): Promise<T> =>
        this.#openSteps().step(name, run) as Promise<T>;

    readonly waitFor = <T>(name: string, options: WaitForOptions = {}): Promise<T | null> => {
        const read = (it: Observers): Promise<unknown> =>
            this.#openSteps().readWait(name, options, it);
        return this.#readOrLeave("wait", read) as Promise<T | null>;
    };

    readonly previous = <T>(): Promise<T | null> =>
        this.#openSteps().previous() as Promise<T | null>;

    #readOrLeave(kind: "subtasks" | "wait", read: (it: Observers) => Promise<unknown>): unknown {
        const observers = new Observers();
        const running = this.#openStart().readOrLeave(kind, () => read(observers), observers);
        return observers.watch(running);
    }

    #takenTask(): Wire["Task"] {
        if (!this.#task) throw new Error("this attempt has no task yet");
        return this.#task;
    }

    #openStart(): Start {
        return (this.#start ??= new Start(this.#began));
    }

    #openSteps(): Steps {
        return (this.#steps ??= new Steps(
            this.client,
            this.queue,
            this.#takenTask(),
            this.#openStart(),
            this.signal,
            this.options.authors?.join(","),
        ));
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
        const { ttl, taking: signal = this.caller } = this;
        const also = this.#queues.slice(1).join(",");
        const { untilEmpty = false, authors } = this.options;
        const path = `attempts/${escape(this.queue)}`;
        const listed = this.list?.pop();
        if (listed) this.nonce = listed.nonce;
        const duty: TakeDuty = {
            kind: "take",
            id: this.keeperId,
            session: this.session.id,
            ttl,
            at: this.renewedAt,
            path,
            nonce: this.nonce,
            worker: this.#worker,
            endsWithProcess: this.#isLoop,
            also,
            untilEmpty,
            authors: authors?.join(",") ?? "",
        };
        tellKeeper(duty);

        if (this.list && listed) {
            this.#isListed = true;
            this.list.confirm = () => void this.#confirm();
            return this.#adopt(listed.task);
        }
        await this.#askForTask(duty, signal);
        this.list?.beginSingle(duty);
    }

    async #askForTask(duty: TakeDuty, signal: AbortSignal | undefined): Promise<void> {
        const { client, exchanges } = this.session;
        const { path, untilEmpty } = duty;
        let mayShare = !duty.also;
        const end = now() + this.#wait;
        for (let failedAt; ;) {
            const wait_ms = Math.round(Math.max(0, Math.min(end - now(), TAKE_WAIT)));
            const { query, json } = takeRequest(duty, wait_ms);
            const request = { query, json, waiting: wait_ms + 1000, signal };
            let taken;
            try {
                if (mayShare) {
                    mayShare = false;
                    const task = await exchanges.takeWithOthers(this.queue, duty, signal);
                    if (task) return this.#adopt(task);
                }
                taken = await client.ask<Wire["Taken"]>("POST", path, request);
            } catch (error) {
                failedAt ??= now();
                if (!hasCode(error, ...TRANSIENT) || now() > Math.max(end, failedAt + TIMEOUT))
                    throw error;
                await sleep(RETRY, signal);
                continue;
            }
            this.queue = taken.queue ?? this.queue;
            this.#warnOf(taken);
            if (taken.task) return this.#adopt(taken.task);
            if (taken.questions?.length) {
                const summary = `the tasks that are left in ${taken.questions[0]?.queue} need replies`;
                throw new Empty("empty", summary, "see `details.questions`", {
                    questions: taken.questions,
                });
            }
            if ((taken.empty && untilEmpty) || now() >= end) {
                const why = taken.empty ? "is waiting or running" : "is ready";
                const whom = taken.paused ? " for this worker, which is paused" : "";
                throw new Empty(
                    "empty",
                    `no task of ${this.#queues.join(", ")} ${why}${whom}`,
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
                    `tasks of ${queue} failed here in a row` +
                    `${paused.others_succeed ? " while other workers succeed" : ""}; ` +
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
        this.replies = task.replies ?? [];
        this.traceparent = task.traceparent ?? null;
        this.renewedAt = moment();
        this.#ends = now() + task.limit_ms;
    }

    /** Retries while no node can serve the body, because a failure costs an attempt. */
    async #loadBody(task: Wire["Task"]): Promise<void> {
        for (;;) {
            try {
                this.body = (await load(this.client, task, "body", this.signal)) ?? "";
                const saved = await load(this.client, task, "checkpoint", this.signal);
                if (saved !== null) this.#checkpoint = decodeValue(saved, task.checkpoint_type);
                return;
            } catch (error) {
                if (!hasCode(error, "unavailable", "unreachable")) throw error;
            }
            await sleep(RETRY, this.signal);
        }
    }

    #action(action: "finish" | "release" | "fail", error?: string): Action {
        const json = { action, error, fence: this.fence, ttl_ms: this.ttl };
        return { method: "POST", path: this.#path, json, before: this.#output?.actions(true) };
    }

    protected renewal(): Duty {
        const { keeperId: id, ttl, fence, renewedAt: at } = this;
        const [session, path] = [this.session.id, this.#path];
        const limit = { worker: this.#worker, ends: this.#ends };
        return { kind: "attempt", id, session, ttl, at, path, fence, limit };
    }

    protected release(): Action {
        // An action with the fence would resume an attempt that is reported as lost, and count it.
        if (!this.#task || this.wasOverdue || this.isRevoked) {
            const giveBack = (queue: string): Action => ({
                method: "DELETE",
                path: `attempts/${escape(queue)}`,
                query: { nonce: this.nonce },
            });
            const others = this.#queues.filter((it) => it !== this.queue);
            const logs = this.#output?.actions(true) ?? [];
            return { ...giveBack(this.queue), before: [...others.map(giveBack), ...logs] };
        }
        if (this.#error === undefined) return this.#action("release");

        const failure = this.#action("fail", this.#error);
        if (!this.#sharesCrash) return failure;
        return { ...crashReport(this.queue, this.#worker, this.#error), before: failure.before };
    }

    override stop(why: Stop): Action | undefined {
        if (why.fault !== undefined && this.#error === undefined) {
            const ranAlone = calls.begun === this.#earlierCalls + 1;
            // Node.js sees an unhandled rejection only when further tasks of a list have begun.
            this.#sharesCrash = !ranAlone || this.#isListed;
        }
        return super.stop(why);
    }

    protected hasExpired(): boolean {
        // The limit does not run out while the leaders are absent, so a result waits for them.
        if (now() < this.#ends || this.completion) return false;
        this.#error ??= TIME_LIMIT;
        return true;
    }

    protected lostError(): Lost {
        if (this.isRevoked) {
            const summary = `the task ${this.id} was given up, because the event loop was blocked`;
            return new Lost("lost", summary, "avoid long synchronous calls, or raise the `limit`");
        }
        const summary = `the task ${this.id} was cancelled, took too long, or lost its lease`;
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
            this.client.warn(`the task ${this.id} continues without its lease: ${message}`);
        }
    }

    protected override noteError(error: unknown): void {
        if (this.wasOverdue) return;
        let text = describe(error);
        if (this.isLost()) {
            // `fail` lets the node store the log at once.
            text = "the attempt was lost";
        } else if (this.completion) {
            // An older node, or one without storage, is not the fault of the task.
            if (hasCode(error, "lost", "quota_exceeded", "disk_full", "no_store", "older_node"))
                return;
            text = `${this.ending?.name ?? "the result"} cannot be stored: ${error instanceof MeshError ? error.summary : text}`;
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
        // Another mesh, or a queue that was cleared, can have a task with this id and number.
        const key = `${this.queue}/${this.id}/${this.#task?.number}/${this.#task?.added_ms}`;
        if (aborts.size >= MAX_REMEMBERED) aborts.clear();
        const count = (aborts.get(key) ?? 0) + 1;
        aborts.set(key, count);
        return count > FREE_ABORTS;
    }
}
