// The output of attempts: a worker writes it, and anybody reads or follows it.

import { Writable } from "node:stream";
import { StringDecoder } from "node:string_decoder";
import { perform, type Action } from "./actions.js";
import type { Client } from "./client.js";
import { asBytes, decode, encode, escape, type Wire } from "./data.js";
import { isOpen, type Fence } from "./models.js";
import { Reader } from "./streams.js";
import { sleepInBackground } from "./time.js";

/** The bytes that a node keeps of each stream, and that it accepts in one request. */
const [MAX_KEPT, MAX_CHUNK] = [64 << 10, 32 << 10];
/** How often new output is sent to the node. */
const INTERVAL = 250;
const STREAMS = ["stdout", "stderr"] as const;

/** The end of one output. `skipped` earlier bytes are no longer kept. */
export interface LogPart {
    text: string;
    data: Buffer;
    skipped: number;
}

/** Both outputs of an attempt. `attempt` is 0 before the first one. */
export type Log = Omit<Wire["Log"], "stdout" | "stderr"> & { stdout: LogPart; stderr: LogPart };

/** New output of an attempt. */
export interface LogChunk extends LogPart {
    attempt: number;
    stream: "stdout" | "stderr";
}

export function taskPath(
    route: "tasks" | "logs" | "checkpoints" | "replies" | "starts",
    queue: string,
    id: string,
): string {
    return `${route}/${escape(queue)}/${escape(id)}`;
}

/** One output of an attempt. It never waits, and stays open when a pipe into it ends. */
class LogWriter extends Writable {
    tail = Buffer.alloc(0);
    length = 0;
    sent = 0;

    constructor() {
        // Otherwise `pipeline` would wait for it to close.
        super({ autoDestroy: false, emitClose: false });
    }

    override _write(piece: Buffer, _encoding: string, done: () => void): void {
        this.tail = Buffer.concat([this.tail, piece.subarray(-MAX_KEPT)]).subarray(-MAX_KEPT);
        this.length += piece.length;
        done();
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
    readonly stdout = new LogWriter();
    readonly stderr = new LogWriter();

    constructor(
        private readonly path: string,
        private readonly fence: Fence,
    ) {}

    /** The requests for what is new, or for all that is kept, as the node may have restarted. */
    actions(isAll: boolean): Action[] {
        return STREAMS.flatMap((stream) => {
            const { tail, length, sent } = this[stream];
            const [first, actions] = [length - tail.length, []] as [number, Action[]];
            for (
                let offset = Math.max(first, isAll ? 0 : sent);
                offset < length;
                offset += MAX_CHUNK
            ) {
                const data = encode(tail.subarray(offset - first, offset - first + MAX_CHUNK));
                const json = { fence: this.fence, [stream]: { offset, data } };
                actions.push({ method: "POST", path: this.path, json });
            }
            return actions;
        });
    }

    async sendUntil(client: Client, isOver: () => boolean): Promise<void> {
        for (await sleepInBackground(INTERVAL); !isOver(); await sleepInBackground(INTERVAL)) {
            const lengths = [this.stdout.length, this.stderr.length] as const;
            try {
                for (const action of this.actions(false)) await perform(client, action);
                [this.stdout.sent, this.stderr.sent] = lengths;
            } catch {
                // The next round sends it again.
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

/** Reads the last attempt and all later ones. */
export class Follower extends Reader<LogChunk> {
    readonly #chunks: LogChunk[] = [];
    readonly #closing = new AbortController();
    #attempt = begin(0);

    constructor(
        client: Client,
        private readonly queue: string,
        private readonly id: string,
        signal: AbortSignal | undefined,
    ) {
        super(client, signal);
    }

    async start(signal: AbortSignal | undefined): Promise<void> {
        const path = taskPath("logs", this.queue, this.id);
        this.#add(await this.client.askRetrying("GET", path, { signal }));
    }

    #add(found: Wire["Log"]): void {
        const [attempt, log] = [this.#attempt, toLog(found)];
        [attempt.fence, attempt.hasEnded] = [log.fence, log.ended];
        for (const stream of STREAMS) {
            const [{ data, skipped: offset }, decoder] = [log[stream], attempt.decoders[stream]];
            if (data.length === 0) continue;
            const text = log.ended ? decoder.end(data) : decoder.write(data);
            const skipped = offset - attempt.offsets[stream];
            attempt.offsets[stream] = offset + data.length;
            this.#chunks.push({ attempt: log.attempt, stream, text, data, skipped });
        }
    }

    protected async read(): Promise<LogChunk | undefined> {
        const [{ client }, { signal }] = [this, this.#closing];
        const path = taskPath("tasks", this.queue, this.id);
        while (this.#chunks.length === 0) {
            const { fence, hasEnded, offsets } = this.#attempt;
            if (fence && !hasEnded) {
                const logs = taskPath("logs", this.queue, this.id);
                this.#add(await client.wait(`waits/${logs}`, { fence, ...offsets }, signal));
                continue;
            }
            const get = (): Promise<Wire["Task"]> => client.askRetrying("GET", path, { signal });
            const task = await client.untilAnswered(get, signal);
            const later = [...(task.history ?? []), task].find((it) => it.fence > fence);
            if (later) this.#attempt = begin(later.fence);
            else if (isOpen(task.state)) await client.wait(`waits/${path}`, { fence }, signal);
            else return undefined;
        }
        return this.#chunks.shift();
    }

    protected release(): void {
        this.#closing.abort();
    }
}

interface Position {
    fence: Fence;
    hasEnded: boolean;
    offsets: Record<LogChunk["stream"], number>;
    /** A chunk may end in the middle of a character. */
    decoders: Record<LogChunk["stream"], StringDecoder>;
}

function begin(fence: Fence): Position {
    const decoders = { stdout: new StringDecoder(), stderr: new StringDecoder() };
    return { fence, hasEnded: false, offsets: { stdout: 0, stderr: 0 }, decoders };
}
