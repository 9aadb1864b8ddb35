// The reader of an inbox, and the removal of the letters that it has finished.

import type { Client, Query } from "./client.js";
import type { Call, OnEvent } from "./connection.js";
import { escape, parseJson, type Wire } from "./data.js";
import { toLetter, type Letter } from "./models.js";
import { Reader, type Stream } from "./streams.js";
import { ignore, type Abortable } from "./time.js";

/** A reader waits for the node's disk when so many removals have no answer. */
const MAX_REMOVALS = 128;

/** Unread letters. A letter is removed when the next one is asked for, or by `ack`. */
export interface Inbox extends Stream<Letter> {
    /** Removes the last letter now. Call it before `break`, which would leave the letter unread. */
    ack(): Promise<void>;
}

/** The removals that the node has not confirmed. They outlast a reader and a connection. */
export class Removals {
    readonly #running = new Set<Promise<void>>();
    readonly #failed = new Set<string>();

    constructor(private readonly client: Client) {}

    get size(): number {
        return this.#running.size + this.#failed.size;
    }

    #remove(id: string, isLast = false): Promise<unknown> {
        const query = { only: true, last: isLast || undefined };
        return this.client.send("DELETE", `inbox/${escape(id)}`, { query });
    }

    /** Sends a removal, and does not wait for its answer. With `isLast`, its stream gets no more. */
    begin(id: string, isLast: boolean, onFailure: () => void): void {
        const running = this.#remove(id, isLast)
            .then(ignore, () => {
                this.#failed.add(id);
                onFailure();
            })
            .finally(() => this.#running.delete(running));
        this.#running.add(running);
    }

    /** Returns when all removals are on the node's disk. */
    async confirm(): Promise<void> {
        await Promise.all(this.#running);
        for (const id of this.#failed) {
            await this.#remove(id);
            this.#failed.delete(id);
        }
    }
}

/** One consumer of an inbox. The node leases it one letter at a time, exclusively. */
export class InboxReader extends Reader<Letter> implements Inbox {
    readonly #queue: { call: Call; json: string | undefined }[] = [];
    readonly #closing = new AbortController();
    #call: Call | undefined;
    #last: Letter | undefined;
    #isWaiting = false;
    /** The stream that gets no further letter, because of an `ack`. */
    #spent: Call | undefined;

    constructor(
        client: Client,
        private readonly removals: Removals,
        private readonly query: Query,
        signal: AbortSignal | undefined,
    ) {
        super(client, signal);
        if (signal?.aborted) void this.close().catch(ignore);
    }

    override async next(options?: Abortable): Promise<IteratorResult<Letter, undefined>> {
        if (this.#isWaiting)
            throw new TypeError("a reader holds one message at a time: open another inbox");
        if (!this.isClosed) this.#finish(false);
        this.#isWaiting = true;
        const result = await super.next(options).finally(() => (this.#isWaiting = false));
        // Only a letter that the program has got counts as read.
        this.#last = result.value ?? this.#last;
        return result;
    }

    async ack(): Promise<void> {
        // The loop may end now. A letter that came meanwhile would count as handed out.
        this.#finish(true);
        await this.removals.confirm();
    }

    #finish(isLast: boolean): void {
        const [letter, call] = [this.#last, this.#call];
        this.#last = undefined;
        if (!letter) return;
        if (isLast) this.#spent = call;
        // After a failure, the reader opens a new stream, and so reports the error.
        this.removals.begin(letter.id, isLast, () => call && this.#receive(call, "", undefined, 0));
    }

    readonly #receive: OnEvent = (call, _id, json, size) => {
        call.hasRead(size);
        if (json !== "") this.#queue.push({ call, json });
        this.wake();
    };

    protected async read(): Promise<Letter | undefined> {
        if (this.removals.size >= MAX_REMOVALS) await this.removals.confirm();
        if (this.#call && this.#call === this.#spent) {
            await this.removals.confirm();
            this.#giveBack();
        }
        while (!this.isClosed) {
            if (!this.#call) {
                // Otherwise a node that has restarted would send finished letters again.
                await this.removals.confirm();
                const [query, signal] = [this.query, this.#closing.signal];
                const request = { query, signal, onEvent: this.#receive };
                this.#call = await this.client.send("GET", "inbox/stream", request);
                continue;
            }
            const event = this.#queue.shift();
            if (!event) await this.change();
            if (event?.call !== this.#call || !event) continue;
            if (event.json === undefined || !event.call.connection.isOpen) {
                // The node has released the letter that it leased on this stream.
                this.#giveBack();
                continue;
            }
            const lent = parseJson<Wire["Lent"]>(event.json);
            return "idle" in lent ? undefined : toLetter(lent);
        }
        this.#giveBack();
    }

    /** Ends the stream, so that others get a letter that was not removed. */
    #giveBack(): void {
        this.#call?.cancel();
        this.#call = undefined;
    }

    protected async release(): Promise<void> {
        this.#closing.abort();
        const wasOpen = this.#call?.connection.isOpen;
        try {
            await this.removals.confirm();
        } finally {
            this.#giveBack();
        }
        // A cancellation has no answer. Without this round trip, the next reader could begin before
        // the node has taken a letter back, and get a later one first.
        if (wasOpen) await this.client.send("GET", "rights", { once: true }).catch(ignore);
    }
}
