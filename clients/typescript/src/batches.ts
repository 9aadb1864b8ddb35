// Sends many values or messages in few requests.

import { MAX_BODY, type Client, type Request } from "./client.js";
import { encode, escape, type Data, type Input, type Name } from "./data.js";
import { hasCode, MeshError } from "./errors.js";
import { abortable } from "./time.js";
import { currentTrace, inTrace } from "./trace.js";
import { serialize } from "./values.js";

/** The most entries in one request. */
const MAX_BATCH = 256;
/** A publisher waits while the buffer has so many messages or bytes. */
const [MAX_MESSAGES, MAX_BYTES] = [1024, 1 << 20];
/** The errors that a single message can cause. The node has then published only `written`. */
const REFUSALS = ["too_large", "key_length", "topic_name", "denied", "usage"];

type Entry = readonly [Name, Data];

/** JSON takes up to six bytes for a character. */
const mostBytes = ([name, data]: Entry): number => 6 * (name.length + data.length) + 64;

function* inBatches(entries: Iterable<readonly [Name, Input]>): Generator<Entry[]> {
    let [batch, size]: [Entry[], number] = [[], 0];
    for (const [name, value] of entries) {
        const entry = [name, serialize(value)] as const;
        if (batch.length === MAX_BATCH || (size > 0 && size + mostBytes(entry) > MAX_BODY)) {
            yield batch;
            [batch, size] = [[], 0];
        }
        batch.push(entry);
        size += mostBytes(entry);
    }
    if (batch.length > 0) yield batch;
}

/** After a failure, `details.written` has the positions of the entries that are known to be out. */
export async function writeMany(
    client: Client,
    path: "keys" | "topics",
    entries: Iterable<readonly [Name, Input]>,
    request: Request,
): Promise<void> {
    let count = 0;
    for (const batch of inBatches(entries)) {
        try {
            const json = { entries: batch.map((entry) => entry.map(encode)) };
            await client.send("POST", path, { ...request, json });
        } catch (error) {
            throw error instanceof MeshError ? countFrom(count, batch.length, error) : error;
        }
        count += batch.length;
    }
}

/** The node counts from the start of its request. */
function countFrom(first: number, length: number, error: MeshError): MeshError {
    const own = error.details as { written?: number[]; index?: number };
    const written = [...Array(first).keys(), ...(own.written ?? []).map((at) => first + at)];
    const index = own.index ?? (error.code === "too_large" && length === 1 ? 0 : undefined);
    const help = first ? `${written.length} entries were written: see \`written\`` : error.help;
    if (index === undefined)
        return new MeshError(error.code, error.summary, help, { ...own, written });
    const summary = error.summary.replace(`${index}:`, `${first + index}:`);
    return new MeshError(error.code, summary, help, { ...own, written, index: first + index });
}

/** The buffer of `publish` without waiting. One request at a time keeps the messages in order. */
export class Publisher {
    #buffer: { entry: readonly [string, Data]; parent: string | undefined }[] = [];
    #bytes = 0;
    #added = 0;
    /** How many of the added messages are published or have failed. */
    #ended = 0;
    #sending: Promise<void> | undefined;
    #error: MeshError | undefined;
    #failed = 0;

    constructor(private readonly client: Client) {}

    get pending(): number {
        return this.#added - this.#ended;
    }

    async add(topic: string, data: Data, signal?: AbortSignal): Promise<void> {
        for (const it of [signal, this.client.closing]) it?.throwIfAborted();
        // The caller may reuse its bytes.
        const entry = [topic, typeof data === "string" ? data : Buffer.from(data)] as const;
        this.#buffer.push({ entry, parent: currentTrace() });
        this.#bytes += data.length;
        this.#added++;
        this.#sending ??= this.#send();
        while (this.#buffer.length >= MAX_MESSAGES || this.#bytes >= MAX_BYTES) {
            await abortable(this.#sending, signal);
        }
    }

    /** Waits for the messages that were added before this call. */
    async drain(signal?: AbortSignal): Promise<void> {
        const added = this.#added;
        while (this.#sending && this.#ended < added) await abortable(this.#sending, signal);
    }

    async flush(signal?: AbortSignal): Promise<void> {
        await this.drain(signal);
        const [error, failed] = [this.#error, this.#failed];
        [this.#error, this.#failed] = [undefined, 0];
        if (error) throw new MeshError(error.code, error.summary, error.help, { failed });
    }

    async #send(): Promise<void> {
        // The messages of this turn of the event loop share a request.
        await new Promise(setImmediate);
        const parent = this.#buffer[0]?.parent;
        let size = 0;
        const end = this.#buffer.findIndex((it, at) => {
            size += mostBytes(it.entry);
            return at > 0 && (at === MAX_BATCH || size > MAX_BODY || it.parent !== parent);
        });
        const batch = this.#buffer.splice(0, end < 0 ? Infinity : end).map((it) => it.entry);
        for (const [, data] of batch) this.#bytes -= data.length;
        await inTrace(parent, () => this.#sendBatch(batch));
        this.#ended += batch.length;
        this.#sending = this.#buffer.length > 0 ? this.#send() : undefined;
    }

    async #sendBatch(batch: (readonly [string, Data])[]): Promise<void> {
        let rest;
        try {
            return await writeMany(this.client, "topics", batch, { repeat: "never" });
        } catch (error) {
            const written = new Set((error as MeshError).details?.written as number[] | undefined);
            rest = batch.filter((_, at) => !written.has(at));
            if (!hasCode(error, ...REFUSALS)) return this.#failAll(error as MeshError, rest.length);
        }
        // One by one, so that a message that is refused fails no other.
        for (const [at, [topic, body]] of rest.entries()) {
            try {
                await this.client.send("POST", `topics/${escape(topic)}`, {
                    body,
                    repeat: "never",
                });
            } catch (error) {
                if (!hasCode(error, ...REFUSALS))
                    return this.#failAll(error as MeshError, rest.length - at);
                this.#fail(error, 1);
            }
        }
    }

    /** Each further batch would wait as long for a node that is down or stalled. */
    #failAll(error: MeshError, count: number): void {
        this.#fail(error, count + this.#buffer.length);
        this.#ended += this.#buffer.length;
        [this.#buffer, this.#bytes] = [[], 0];
    }

    #fail(error: MeshError, count: number): void {
        this.#failed += count;
        // The program may never call `flush`.
        if (!this.#error)
            this.client.warn(`a publish without waiting has failed: ${error.message}`);
        this.#error ??= error;
    }
}
