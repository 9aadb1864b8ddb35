// Requests that finish, give back and take several tasks of a queue at once (ADR 0143).
//
// Each item can be repeated. So one that fails here is sent again singly, and gets its own error.

import type { Client } from "./client.js";
import { escape, toJson, type Wire } from "./data.js";
import { hasCode, TRANSIENT } from "./errors.js";
import { takeRequest, type TakeDuty } from "./keeper-messages.js";
import { Merger } from "./merging.js";

/** The most bytes of JSON for a result that shares a request. */
export const MAX_SHARED_RESULT = 48 << 10;

export interface Exchange {
    /** The JSON of each result. */
    finish?: string[];
    giveBack?: number[];
    /** A new nonce for each wanted task. */
    take?: number[];
    /** Who takes them, and for how long. */
    terms?: TakeDuty;
    /** Whether the attempts count only once they are renewed or ended. */
    prefetch?: boolean;
}

export interface Exchanged {
    /** For each result, whether it is committed. */
    accepted: boolean[];
    /** By the positions of their nonces. */
    tasks: (Wire["Task"] | null)[];
}

interface Answer {
    refused: { index: number }[];
    tasks: Exchanged["tasks"];
}

export const listPath = (queue: string): string => `lists/${escape(queue)}`;

export class Exchanges {
    readonly #results = new Merger<string, boolean>();
    readonly #takes = new Merger<number, Wire["Task"] | null>();

    constructor(private readonly client: Client) {}

    /** Sends the request once. It never waits for a task. */
    async send(queue: string, exchange: Exchange, signal?: AbortSignal): Promise<Exchanged> {
        const { finish = [], giveBack = [], take, terms, prefetch } = exchange;
        const query = terms && takeRequest(terms, 0).query;
        const rest = toJson({
            give_back: giveBack,
            take,
            prefetch,
            worker: terms?.worker,
            ttl_ms: terms?.ttl,
            until_empty: terms?.untilEmpty,
        });
        const body = `{"finish":[${finish.join(",")}],${rest.slice(1)}`;

        const request = { query, body, once: true, signal };
        const answer = await this.client.ask<Answer>("POST", listPath(queue), request);

        const accepted = finish.map(() => true);
        for (const { index } of answer.refused) accepted[index] = false;
        return { accepted, tasks: answer.tasks };
    }

    /** Returns whether the result was committed together with others of this moment. */
    async finishWithOthers(queue: string, result: string): Promise<boolean> {
        try {
            const bytes = Buffer.byteLength(result);
            const isAccepted = await this.#results.join(queue, result, bytes, async (finish) => {
                return (await this.send(queue, { finish })).accepted;
            });
            return isAccepted ?? false;
        } catch {
            return false;
        }
    }

    /** Asks with the other takes of this moment. Without a task, the nonce stays usable. */
    async takeWithOthers(
        queue: string,
        terms: TakeDuty,
        signal?: AbortSignal,
    ): Promise<Wire["Task"] | null> {
        const key = [terms.path, terms.worker, terms.ttl, terms.untilEmpty, terms.authors].join();
        try {
            const task = await this.#takes.join(
                key,
                terms.nonce,
                0,
                async (take) => (await this.send(queue, { take, terms }, signal)).tasks,
                signal,
            );
            return task ?? null;
        } catch (error) {
            // These count against the time for which the caller tries.
            if (hasCode(error, ...TRANSIENT)) throw error;
            return null;
        }
    }
}
