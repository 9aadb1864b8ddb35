// Watches and subscriptions.

import type { Client, Query } from "./client.js";
import type { Call, OnEvent } from "./connection.js";
import { parseJson } from "./data.js";
import { Missed } from "./errors.js";
import { checkOptions } from "./options.js";
import { abortable, ignore, onAbort, type Abortable } from "./time.js";

/** Items for `for await`. Unlike a generator, it goes on after an error and an aborted read. */
export interface Stream<T> extends AsyncIterableIterator<T, undefined>, AsyncDisposable {
    /** Returns the next item. A `signal` ends only this read, and no item is lost. */
    next(options?: Abortable): Promise<IteratorResult<T, undefined>>;
    /** Ends the stream, and a loop that reads it. Leaving that loop also does. */
    close(): Promise<void>;
}

export interface StreamOptions extends Abortable {
    /** Is told how many items were skipped, or 0 if that is unknown. Otherwise `Missed` is thrown. */
    onMissed?: (count: number) => void;
}

/** What all streams share: one read at a time, closing, and the abort of the whole stream. */
export abstract class Reader<T> implements Stream<T> {
    protected isClosed = false;
    readonly #signal: AbortSignal | undefined;
    readonly #listeners: (() => void)[];
    #reading: Promise<IteratorResult<T, undefined>> | undefined;
    #wake: () => void = ignore;

    constructor(
        protected readonly client: Client,
        signal: AbortSignal | undefined,
    ) {
        this.#signal = signal;
        const close = (): void => void this.close().catch(ignore);
        this.#listeners = [onAbort(signal, close), onAbort(client.closing, close)];
    }

    /** Returns the next item, or undefined at the end. */
    protected abstract read(): Promise<T | undefined>;
    protected abstract release(): Promise<void> | void;

    /** Resolves at the next `wake`, or when the stream is closed. */
    protected change(): Promise<void> {
        return new Promise((resolve) => (this.#wake = resolve));
    }

    protected wake(): void {
        this.#wake();
    }

    async next(options?: Abortable): Promise<IteratorResult<T, undefined>> {
        const signal = options === undefined ? undefined : checkOptions(options).signal;
        for (;;) {
            signal?.throwIfAborted();
            // A read that was aborted goes on, and its item waits here for the next caller.
            const reading = (this.#reading ??= this.#read());
            await abortable(reading.then(ignore, ignore), signal);
            if (reading !== this.#reading) continue;
            this.#reading = undefined;
            return reading;
        }
    }

    async #read(): Promise<IteratorResult<T, undefined>> {
        let value;
        try {
            value = this.isClosed ? undefined : await this.read();
        } catch (error) {
            if (!this.isClosed) throw error;
        }
        this.#signal?.throwIfAborted();
        if (value !== undefined && !this.isClosed) return { done: false, value };
        await this.close();
        return { done: true, value: undefined };
    }

    async close(): Promise<void> {
        if (this.isClosed) return;
        this.isClosed = true;
        for (const remove of this.#listeners) remove();
        this.wake();
        await this.release();
    }

    async return(): Promise<IteratorResult<T, undefined>> {
        await this.close();
        return { done: true, value: undefined };
    }

    [Symbol.asyncIterator](): this {
        return this;
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }
}

type Event = { call: Call; json: string; size: number } | { missed: 0 } | { error: unknown };

/** A stream that resumes after a restart of the node. */
export class Events<W, T> extends Reader<T> {
    // The node sends no more than a window of events beyond those that were taken from here.
    readonly #queue: Event[] = [];
    readonly #closing = new AbortController();
    #call: Call | undefined;
    #lastEventId = "";
    #hasFailed = false;

    private constructor(
        client: Client,
        private readonly path: string,
        private readonly query: Query,
        private readonly convert: (event: W) => T,
        private readonly options: StreamOptions,
    ) {
        super(client, options.signal);
    }

    static async open<W, T>(
        client: Client,
        path: string,
        query: Query,
        convert: (event: W) => T,
        options: StreamOptions,
    ): Promise<Stream<T>> {
        options.signal?.throwIfAborted();
        const stream = new Events(client, path, query, convert, options);
        try {
            await stream.#open();
        } catch (error) {
            await stream.close();
            options.signal?.throwIfAborted();
            client.closing.throwIfAborted();
            throw error;
        }
        return stream;
    }

    async #open(): Promise<void> {
        const position = { lastEventId: this.#lastEventId, signal: this.#closing.signal };
        const request = { query: this.query, onEvent: this.#receive, ...position };
        this.#call = await this.client.send("GET", this.path, request);
        if (this.isClosed) this.#call.cancel();
    }

    readonly #receive: OnEvent = (call, id, json, size) => {
        this.#lastEventId = id || this.#lastEventId;
        if (json) this.#push({ call, json, size });
        else if (json !== undefined) call.hasRead(size);
        else if (!this.isClosed) this.#resume();
    };

    #push(event: Event): void {
        this.#queue.push(event);
        this.wake();
    }

    #resume(): void {
        // The node reports a gap only if it is told a position.
        const hasPosition = this.#lastEventId !== "";
        this.#open().then(
            () => hasPosition || this.#push({ missed: 0 }),
            (error: unknown) => {
                this.#hasFailed = true;
                this.#push({ error });
            },
        );
    }

    protected async read(): Promise<T | undefined> {
        while (!this.isClosed) {
            const event = this.#queue.shift();
            if (!event) {
                if (this.#hasFailed) this.#resume();
                this.#hasFailed = false;
                await this.change();
            } else if ("error" in event) {
                throw event.error;
            } else if ("missed" in event) {
                this.#report(0);
            } else {
                event.call.hasRead(event.size);
                const item = parseJson<W & { missed?: number; lagged?: number }>(event.json);
                const count = item.missed ?? item.lagged;
                if (count === undefined) return this.convert(item);
                this.#report(count);
            }
        }
    }

    #report(count: number): void {
        if (this.options.onMissed) return this.options.onMissed(count);
        const what = count ? `has skipped ${count} items` : "may have skipped items";
        const help = "keep reading or pass `onMissed`, and after a watch list the keys again";
        throw new Missed("missed", `the stream ${what}`, help, { count });
    }

    protected release(): void {
        this.#closing.abort();
        this.#call?.cancel();
    }
}
