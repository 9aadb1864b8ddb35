// Sends requests to a node, reconnects after its restart, and retries where that is safe.

import { randomBytes } from "node:crypto";
import type { Address } from "./address.js";
import { Connection, LATE, LOST, type Call, type OnEvent } from "./connection.js";
import { escape, parseJson, toJson, type Data } from "./data.js";
import { closed, hasCode, MeshError, parseError, timedOut, unreachable } from "./errors.js";
import { STOPPING, TRANSIENT } from "./errors.js";
import { requireCurrent } from "./release.js";
import { abortable, ignore, now, onAbort, RETRY, sleep, TIMEOUT, YEAR } from "./time.js";
import type { Abortable } from "./time.js";
import { currentTrace, traceOfProcess } from "./trace.js";

/** The limits of a message on the long connection, with space for its id. */
const MAX_HEAD = 8000;
export const MAX_BODY = 512 << 10;
/**
 * A node takes 1,024 requests of one connection at a time. Short requests and long polls each get
 * this share, and queue here beyond it. The rest is for streams and leases, which must not wait.
 */
const MAX_REQUESTS = 384;
/** How long the node holds a long poll for tasks, which is its default. */
export const LONG_POLL = 30_000;
/** Waits for tasks must not hold up takes, so they have a share too. Beyond it, they poll. */
const MAX_WAITS = 128;
/** The errors of a node that has just started. The request has had no effect. */
const STARTING = ["partitioned", "no_leaders"];
/** The errors after which a request that was sent may still take effect. */
const UNCERTAIN = ["timeout", "no_majority", ...STOPPING];

export type Query = Record<string, string | number | bigint | boolean | undefined>;

export interface Request extends Abortable {
    query?: Query;
    /** The body as it is, or else `json`. */
    body?: Data;
    json?: object;
    /**
     * Whether the request is repeated if the connection ends before its answer; by default it is.
     * With `keyed`, it has an `Idempotency-Key`, so that it counts once.
     */
    repeat?: "always" | "keyed" | "never";
    /** How long the node may take besides the usual time. */
    waiting?: number;
    /** The request is not retried, and does not queue behind others. */
    once?: boolean;
    /** It waits for tasks: it does not queue, and is repeated for the whole time to reconnect. */
    isWait?: boolean;
    onEvent?: OnEvent;
    lastEventId?: string;
    /** A line with a further header. */
    header?: string;
}

/** What another thread needs for a client of the same agent. */
export interface Settings {
    address: Address;
    /** For how long the client tries to reconnect to a node that is down. */
    reconnect: number;
    /** Whether `work` waits for the node beyond that time. */
    workersWait: boolean;
    query: Query;
}

function parameters(query: Query): string {
    let text = "";
    for (const [name, value] of Object.entries(query)) {
        // Options in the place of a prefix would match nothing.
        if (value?.constructor === Object) throw new TypeError(`${name} cannot be an object`);
        if (value !== undefined) text += `&${name}=${escape(String(value))}`;
    }
    return text;
}

class Semaphore {
    #free = MAX_REQUESTS;
    readonly #waiting: (() => void)[] = [];
    #first = 0;

    /** Returns a promise only if the caller has to wait. */
    acquire(signal?: AbortSignal): Promise<void> | undefined {
        if (this.#free-- > 0) return undefined;
        const turn = new Promise<void>((resolve) => this.#waiting.push(resolve));
        return abortable(turn, signal).catch((reason: unknown) => {
            void turn.then(() => this.release());
            throw reason;
        });
    }

    release(): void {
        if (this.#free++ >= 0) return;
        this.#waiting[this.#first++]?.();
        // `shift` would copy a long array each time.
        if (2 * this.#first < this.#waiting.length) return;
        this.#waiting.splice(0, this.#first);
        this.#first = 0;
    }
}

/** With `Prefer: inline`, the tasks of these routes come with their payloads of up to 32 KiB. */
const TASK_PATHS =
    /^(?:attempts|lists|previous|results|signal-waits|steps|subtasks|tasks|waits\/tasks)\b/;

/** The client of one node, for one agent and scope. */
export class Client {
    /** Is called when the node has ended a connection. */
    onDisconnect: () => void = ignore;
    /** How many requests have failed and may still take effect, also if a retry succeeded. */
    uncertainRequests = 0;
    /** Further calls of `update` wait here, because a node limits its streams. */
    readonly updates = new Semaphore();
    /** How many functions of `update` are running. */
    runningEdits = 0;
    readonly #closing = new AbortController();
    readonly #query: string;
    readonly #short = new Semaphore();
    readonly #long = new Semaphore();
    readonly #session = randomBytes(12).toString("hex");
    readonly #trace = traceOfProcess();
    #connection: Connection | undefined;
    #opening: Promise<Connection> | undefined;
    #reconnectedAt = -Infinity;
    #hasConnected = false;
    #writes = 0;
    #openWaits = 0;

    constructor(
        readonly settings: Settings,
        readonly warn: (text: string) => void = ignore,
    ) {
        this.#query = parameters(settings.query).slice(1);
    }

    /** Aborts when the client is closed. */
    get closing(): AbortSignal {
        return this.#closing.signal;
    }

    close(): void {
        this.#closing.abort(closed());
        this.#connection?.close();
    }

    /** Returns the connection, and tries once to open it if there is none. */
    connect(): Promise<Connection> {
        if (this.#connection?.isOpen) return Promise.resolve(this.#connection);
        return (this.#opening ??= this.#open().finally(() => (this.#opening = undefined)));
    }

    async #open(): Promise<Connection> {
        this.closing.throwIfAborted();
        const connection = new Connection(this.settings.address, () => this.onDisconnect());
        const stopListening = onAbort(this.closing, () => connection.close());
        try {
            requireCurrent(await connection.release(), this.settings.address.dataDir);
            this.closing.throwIfAborted();
        } catch (error) {
            connection.close();
            throw error;
        } finally {
            stopListening();
        }

        // Requests can use it only from now on.
        this.#connection = connection;
        if (this.#hasConnected) this.#reconnectedAt = now();
        this.#hasConnected = true;
        return connection;
    }

    target(path: string, query?: Query): string {
        return `/v1/${path}?${this.#query}${query ? parameters(query) : ""}`;
    }

    /** Returns the JSON of the answer. */
    async ask<T>(method: string, path: string, request: Request = {}): Promise<T> {
        return parseJson<T>((await this.send(method, path, request)).body);
    }

    /** Sends a request until it succeeds or must not be repeated. */
    async send(method: string, path: string, request: Request = {}): Promise<Call> {
        const { signal, waiting = 0, once, onEvent, isWait } = request;
        const head = this.#head(method, path, request);
        const body = request.body ?? (request.json ? toJson(request.json) : "");
        checkSize(head, body);
        const permits = once || onEvent || isWait ? undefined : waiting ? this.#long : this.#short;
        const turn = permits?.acquire(signal);
        if (turn) await turn;
        try {
            for (let pause = 5, failedAt; ; pause = Math.min(2 * pause, 100)) {
                let error: MeshError | undefined;
                let mayRepeat = true;
                if (!this.#connection?.isOpen) {
                    await abortable(this.connect(), signal).catch((it: MeshError) => (error = it));
                }
                signal?.throwIfAborted();
                this.closing.throwIfAborted();
                if (this.#connection?.isOpen) {
                    const call = await this.#connection.call(
                        head,
                        body,
                        TIMEOUT + waiting,
                        signal,
                        onEvent,
                    );
                    if (call.status === "200" || call.status === "OPEN") return call;
                    signal?.throwIfAborted();
                    this.closing.throwIfAborted();
                    error = errorOf(call);
                    if (UNCERTAIN.includes(error.code)) this.uncertainRequests++;
                    // A node that stops may have delivered a question. But it answers so to a publish only if
                    // the message has not left.
                    const mayHaveRun =
                        call.status === LOST || (waiting > 0 && STOPPING.includes(error.code));
                    mayRepeat = request.repeat !== "never" || !mayHaveRun;
                }
                error ??= unreachable("the connection has ended");
                failedAt ??= now();
                const retryTime = mayRepeat && !once ? this.#retryTime(error) : 0;
                if (now() - failedAt >= Math.min(retryTime, (!isWait && waiting) || Infinity))
                    throw error;
                await sleep(pause, signal);
            }
        } finally {
            permits?.release();
        }
    }

    #head(method: string, path: string, request: Request): string {
        const { query, repeat, waiting, lastEventId, header } = request;
        let head = `${method} ${this.target(path, query)}`;
        if (repeat === "keyed") head += `\nidempotency-key: ${this.#session}-${++this.#writes}`;
        if (waiting) head += `\nprefer: wait=${Math.ceil(Math.min(waiting, YEAR) / 1000)}`;
        if (TASK_PATHS.test(path)) head += "\nprefer: inline";
        if (lastEventId) head += `\nlast-event-id: ${lastEventId}`;
        if (header) head += `\n${header}`;
        const parent = currentTrace() ?? this.#trace;
        return parent ? `${head}\ntraceparent: ${parent}` : head;
    }

    /** Returns for how long a request is tried again after this error. */
    #retryTime({ code, details }: MeshError): number {
        if (Array.isArray(details.written) && details.written.length > 0) return 0;
        if (STOPPING.includes(code)) return this.settings.reconnect;
        if (STARTING.includes(code) && now() - this.#reconnectedAt < TIMEOUT) return Infinity;
        // Without `retry_after_ms`, as at the limit of streams, waiting frees no capacity.
        return code === "busy" && "retry_after_ms" in details ? TIMEOUT : 0;
    }

    /** Sends an idempotent request, and retries it after transient errors such as an election. */
    async askRetrying<T>(method: string, path: string, request: Request = {}): Promise<T> {
        for (const began = now(); ; await sleep(RETRY, request.signal)) {
            try {
                return await this.ask<T>(method, path, request);
            } catch (error) {
                if (!hasCode(error, ...TRANSIENT) || now() - began > TIMEOUT) throw error;
            }
        }
    }

    /** Sends a long poll for tasks, and repeats it while the leaders are absent. */
    wait<T>(path: string, query: Query, signal?: AbortSignal, json?: object): Promise<T> {
        const method = json ? "POST" : "GET";
        return this.untilAnswered(async () => {
            if (this.#openWaits >= MAX_WAITS) {
                await sleep(RETRY, signal);
                const poll = json
                    ? { json: { ...json, wait_ms: 0 } }
                    : { query: { ...query, wait_ms: 0 } };
                return this.ask<T>(method, path, { ...poll, signal });
            }
            this.#openWaits++;
            try {
                return await this.ask<T>(method, path, {
                    query,
                    json,
                    waiting: LONG_POLL,
                    isWait: true,
                    signal,
                });
            } finally {
                this.#openWaits--;
            }
        }, signal);
    }

    /** Repeats a read for a caller that waits for tasks, for as long as the leaders are absent. */
    async untilAnswered<T>(read: () => Promise<T>, signal?: AbortSignal): Promise<T> {
        for (let isFirst = true; ; isFirst = false) {
            try {
                return await read();
            } catch (error) {
                // A mesh that never had leaders has no tasks to wait for.
                if (!hasCode(error, ...TRANSIENT) || error.code === "no_leaders") throw error;
                if (isFirst) this.warn(`waiting: ${error.summary}`);
            }
            await sleep(RETRY, signal);
        }
    }
}

/** Refuses an oversized request, for which the node would close the shared connection. */
function checkSize(head: string, body: Data): void {
    if (body.length > MAX_BODY / 3 && Buffer.byteLength(body) > MAX_BODY) {
        const help = "store the value as a file, and share the name of the file";
        throw new MeshError("too_large", `the request has more than ${MAX_BODY} bytes`, help);
    }
    if (head.length > MAX_HEAD) {
        throw new MeshError("key_length", "the name is too long", "choose one of 1 to 255 bytes");
    }
}

function errorOf({ status, body }: Call): MeshError {
    if (status === LATE) return timedOut();
    const help = "check it with `knhk-mesh status`; the request may still have had its effect";
    return status === LOST ? unreachable("the connection has ended", help) : parseError(body);
}
