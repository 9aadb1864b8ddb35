// Lets the calls that a program makes at the same moment share a request.

import { currentTrace } from "./trace.js";

/** The limits of one request about tasks. */
export const MAX_BATCH_TASKS = 256;
export const MAX_BATCH_BYTES = 40_000;

/** Sends one request, and returns the answers in the order of the items. Some may be missing. */
type Send<Item, Answer> = (items: Item[]) => Promise<(Answer | undefined)[]>;

interface Group<Item, Answer> {
    items: Item[];
    bytes: number;
    signal: AbortSignal | undefined;
    answers: Promise<(Answer | undefined)[]>;
}

export class Merger<Item, Answer> {
    readonly #open = new Map<string, Group<Item, Answer>>();

    /**
     * Joins the calls of this tick that have the same key, trace and signal, because an abort ends
     * the request for all. The `send` of the first is used. Returns undefined if the call is alone
     * or gets no answer, and so needs a request of its own.
     */
    async join(
        key: string,
        item: Item,
        bytes: number,
        send: Send<Item, Answer>,
        signal?: AbortSignal,
    ): Promise<Answer | undefined> {
        const name = `${currentTrace() ?? ""} ${key}`;
        let group = this.#open.get(name);
        if (
            !group ||
            group.signal !== signal ||
            group.items.length === MAX_BATCH_TASKS ||
            group.bytes + bytes > MAX_BATCH_BYTES
        ) {
            const items: Item[] = [];
            group = { items, bytes: 0, signal, answers: this.#sendSoon(name, items, send) };
            this.#open.set(name, group);
        }

        group.bytes += bytes;
        const position = group.items.push(item) - 1;
        return (await group.answers)[position];
    }

    async #sendSoon(
        name: string,
        items: Item[],
        send: Send<Item, Answer>,
    ): Promise<(Answer | undefined)[]> {
        await new Promise((resolve) => process.nextTick(resolve));
        if (this.#open.get(name)?.items === items) this.#open.delete(name);
        return items.length > 1 ? send(items) : [];
    }
}
