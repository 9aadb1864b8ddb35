// The output of attempts: a worker writes it, and anybody reads or follows it.

import { Writable } from "node:stream";
import { setImmediate } from "node:timers/promises";
import { perform, type Action } from "./actions.js";
import type { Client } from "./client.js";
import type { Call, OnEvent } from "./connection.js";
import { asBytes, decode, encode, escape, parseJson, type Wire } from "./data.js";
import type { Fence } from "./models.js";
import { Reader } from "./streams.js";
import { ignore, sleepInBackground, type Abortable } from "./time.js";

/** The bytes that a node keeps of each stream, and that it accepts in one request. */
const [MAX_KEPT, MAX_CHUNK] = [1 << 20, 32 << 10];
/** The pause after the node has not taken output. */
const RETRY_PAUSE = 250;
const STREAMS = ["stdout", "stderr"] as const;

/** The end of one output. `skipped` earlier bytes are no longer kept. */
export interface LogPart {
    text: string;
    data: Buffer;
    skipped: number;
}

/** Both outputs of an attempt. `attempt` is 0 before the first one. */
export type Log = Omit<Wire["Log"], "stdout" | "stderr"> & { stdout: LogPart; stderr: LogPart };

/** A piece of `followLogs`. Only output has a text and data. */
export interface LogChunk extends LogPart {
    /** `output`; `gap` if output is missing here; or `attempt` if a task starts again. */
    kind: string;
    /** With it as `after`, the stream goes on after this piece, at any node. */
    cursor: string;
    queue: string;
    /** That of the task or subtask. */
    id: string;
    /** New at each start of a task. */
    fence: Fence;
    attempt: number;
    stream: "stdout" | "stderr";
    /** Of a gap: how many bytes are missing, or 0 if that is unknown. */
    skipped: number;
    /** Of an attempt: `waited` if the task has waited, or else how its last attempt has ended. */
    reason?: string;
}

export interface FollowLogsOptions extends Abortable {
    /** The `cursor` of the last piece that was read. */
    after?: string | null;
    /** Whether the output of the subtasks is wanted too. */
    tree?: boolean;
}

export function taskPath(
    route: "tasks" | "logs" | "checkpoints" | "replies" | "subtasks",
    queue: string,
    id: string,
): string {
    return `${route}/${escape(queue)}/${escape(id)}`;
}

/** One output of an attempt. It never waits, and stays open when a pipe into it ends. */
class LogWriter extends Writable {
    length = 0;
    sent = 0;
    /** Its first `#used` bytes are the end of the stream. */
    #buffer = Buffer.alloc(0);
    #used = 0;

    constructor(private readonly onWrite: () => void) {
        // Otherwise `pipeline` would wait for it to close.
        super({ autoDestroy: false, emitClose: false });
    }

    get tail(): Buffer {
        return this.#buffer.subarray(Math.max(0, this.#used - MAX_KEPT), this.#used);
    }

    override _write(piece: Buffer, _encoding: string, done: () => void): void {
        const kept = piece.subarray(-MAX_KEPT);
        if (this.#used + kept.length > this.#buffer.length) {
            // Doubling keeps the cost of a byte constant.
            const { tail } = this;
            this.#buffer = Buffer.alloc(2 * (tail.length + kept.length));
            this.#used = tail.copy(this.#buffer);
        }
        this.#used += kept.copy(this.#buffer, this.#used);
        this.length += piece.length;
        this.onWrite();
        done();
    }

    /** The offsets of the pieces that the node lacks, or of all that are kept. */
    offsets(isAll: boolean): number[] {
        const first = this.length - this.tail.length;
        const isOnePiece = isAll && this.tail.length <= MAX_CHUNK;
        const sent = isOnePiece ? first : Math.max(first, this.sent);

        const earlier = [];
        // A node takes an earlier piece only if it touches what the node has.
        for (let at = first; isAll && at < sent; at += MAX_CHUNK) earlier.unshift(at);
        const unsent = [];
        for (let at = sent; at < this.length; at += MAX_CHUNK) unsent.push(at);
        return [...unsent, ...earlier];
    }

    override end(...words: unknown[]): this {
        const [last, done] = [words[0], words.find((it) => typeof it === "function")];
        if (last != null && last !== done) this.write(last);
        // `pipeline` waits for this event.
        process.nextTick(() => {
            (done as (() => void) | undefined)?.();
            this.emit("finish");
        });
        return this;
    }
}

/** Both streams of an attempt. */
export class Output {
    readonly stdout = new LogWriter(() => this.#wake());
    readonly stderr = new LogWriter(() => this.#wake());
    #wake: () => void = ignore;

    constructor(
        private readonly path: string,
        private readonly fence: Fence,
    ) {}

    /** The requests for what is new, or for all that is kept, as the node may have restarted. */
    actions(isAll: boolean): Action[] {
        const actions: Action[] = [];
        for (const stream of STREAMS) {
            const { tail, length } = this[stream];
            for (const offset of this[stream].offsets(isAll)) {
                const start = offset - (length - tail.length);
                const data = encode(tail.subarray(start, start + MAX_CHUNK));
                const json = { fence: this.fence, [stream]: { offset, data } };
                actions.push({ method: "POST", path: this.path, json });
            }
        }
        return actions;
    }

    /** Sends what one turn of the event loop has written, with one request at a time. */
    async sendUntil(client: Client, isOver: () => boolean): Promise<void> {
        for (;;) {
            if (STREAMS.every((stream) => this[stream].sent === this[stream].length)) {
                await new Promise<void>((resolve) => (this.#wake = resolve));
            }
            await setImmediate();
            if (isOver()) return;

            const lengths = [this.stdout.length, this.stderr.length] as const;
            try {
                for (const action of this.actions(false)) await perform(client, action);
                [this.stdout.sent, this.stderr.sent] = lengths;
            } catch {
                await sleepInBackground(RETRY_PAUSE);
            }
        }
    }
}

export function toLog(log: Wire["Log"]): Log {
    const part = (chunk: Wire["Chunk"]): LogPart => {
        const data = asBytes(decode(chunk.data));
        return { text: data.toString(), data, skipped: chunk.offset };
    };
    return { ...log, stdout: part(log.stdout), stderr: part(log.stderr) };
}

function toChunk(event: Wire["LogEvent"]): LogChunk {
    const { kind, cursor, queue, id, fence, attempt } = event;
    const data = asBytes(decode(event.data ?? ""));
    const stream = event.stream === "stderr" ? "stderr" : "stdout";
    const part = { text: data.toString(), data, skipped: Number(event.skipped ?? 0) };
    const reason = event.reason ?? undefined;
    return { kind, cursor, queue, id, fence, attempt, stream, ...part, reason };
}

interface Received {
    json: string | undefined;
    size: number;
}

/** Reads the events of the node, and asks again from the last one if they break off. */
export class Follower extends Reader<LogChunk> {
    readonly #closing = new AbortController();
    readonly #path: string;
    readonly #tree: boolean;
    #cursor: string | undefined;
    #call: Call | undefined;
    /** The events of that call. One without JSON marks the end of the call. */
    #events: Received[] = [];

    constructor(client: Client, queue: string, id: string, options: FollowLogsOptions) {
        super(client, options.signal);
        this.#path = `streams/${escape(queue)}/${escape(id)}`;
        this.#tree = options.tree ?? false;
        this.#cursor = options.after ?? undefined;
    }

    async start(signal: AbortSignal = this.#closing.signal): Promise<void> {
        const query = { after: this.#cursor, tree: this.#tree };
        const open = (): Promise<Call> => {
            // A call that has failed to open must not reach the events of the next one.
            const events: Received[] = (this.#events = []);
            const onEvent: OnEvent = (_call, _id, json, size) => {
                events.push({ json, size });
                this.wake();
            };
            return this.client.send("GET", this.#path, { query, onEvent, signal });
        };
        this.#call = await this.client.untilAnswered(open, signal);
        if (this.isClosed) this.#call.cancel();
    }

    protected async read(): Promise<LogChunk | undefined> {
        while (!this.isClosed) {
            if (!this.#call) await this.start();
            const next = this.#events.shift();
            if (!next) {
                await this.change();
            } else if (next.json === undefined) {
                this.#call = undefined;
            } else {
                this.#call?.hasRead(next.size);
                const event = parseJson<Wire["LogEvent"]>(next.json);
                this.#cursor = event.cursor;
                return event.kind === "end" ? undefined : toChunk(event);
            }
        }
    }

    protected release(): void {
        this.#closing.abort();
        this.#call?.cancel();
    }
}
