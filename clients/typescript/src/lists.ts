// The short tasks that one slot of `work` has taken in advance, and their results (ADR 0143).

import type { Action } from "./actions.js";
import { nonce, type Wire } from "./data.js";
import { hasCode, STOPPING, TRANSIENT } from "./errors.js";
import { listPath, type Exchanged } from "./exchanges.js";
import type { TakeDuty } from "./keeper-messages.js";
import { nextId } from "./keeper.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import type { Held, Session } from "./session.js";
import { ignore, now, RETRY, sleepInBackground } from "./time.js";

/** How much work a list holds, by the measured time of the handler. */
const WORK_AHEAD = 10;
const MAX_TASKS = 64;
/** So long after a list has arrived, no more of its tasks begin. */
const BEGIN_WITHIN = 50;
/** A later answer may have waited for a blocked event loop, so its tasks are given back. */
const ANSWER_WITHIN = 1000;
/** No task begins once the results have more bytes of JSON. A request can have 512 KiB. */
const MAX_BYTES = 256 << 10;

interface Listed {
    nonce: number;
    task: Wire["Task"];
}

interface Result {
    json: string;
    settle: (isAccepted: boolean) => void;
}

/** A task that was taken singly begins a list of one. */
export class TaskList implements Held {
    /** Is called when a result joins the list, so that the next task can begin. */
    onResult: () => void = ignore;
    /** Confirms the attempt that runs, if it outlasts the list. */
    confirm: () => void = ignore;
    /** False while a request for tasks is under way. */
    isGranted = true;
    readonly #id = nextId();
    #terms: TakeDuty | undefined;
    #arrivedAt = -Infinity;
    #timer: NodeJS.Timeout | undefined;
    /** The tasks that have not begun. */
    readonly #waiting: Listed[] = [];
    /** The results that have not been sent. */
    readonly #results: Result[] = [];
    #bytes = 0;
    /** The nonces under which the leader may hold a task that has not begun. */
    readonly #unused = new Set<number>();
    #closing: Promise<unknown> | undefined;

    constructor(
        private readonly session: Session,
        private readonly queue: string,
    ) {}

    get isOverdue(): boolean {
        return now() - this.#arrivedAt >= BEGIN_WITHIN;
    }

    get hasNext(): boolean {
        return this.#waiting.length > 0 && this.#bytes <= MAX_BYTES && !this.isOverdue;
    }

    /** Whether the next result should join. After a slow task, the node prefetches one instead. */
    get wantsResult(): boolean {
        return this.#timer !== undefined || this.#nextLength(1) > 0;
    }

    /** Starts to measure a task that was taken singly. The next list is taken on the same terms. */
    beginSingle(terms: TakeDuty): void {
        this.#terms = terms;
        this.#arrivedAt = now();
    }

    /** Hands over the next task, for which the caller checks `isOverdue` before it begins. */
    pop(): Listed | undefined {
        const next = this.#waiting.shift();
        if (next) this.#forget([next.nonce]);
        return next;
    }

    /** Resolves at the end of the list. After false, the result has to be sent singly. */
    addResult(json: string): Promise<boolean> {
        return new Promise((settle) => {
            this.#results.push({ json, settle });
            this.#bytes += Buffer.byteLength(json);
            this.onResult();
        });
    }

    /** Ends this list, and takes the next one in the same request. */
    refill(): Promise<void> {
        return this.#exchange(this.#nextLength(this.#results.length));
    }

    /** Sends the results, and gives the other tasks back. */
    async close(): Promise<void> {
        this.#closing = Promise.all([this.#closing, this.#exchange(0)]).then(ignore);
        await this.#closing;
    }

    /** The attempts hand their own results to the keeper. */
    stop(): Action {
        const give_back = [...this.#unused].slice(-MAX_BATCH_TASKS);
        this.#waiting.length = 0;
        return { method: "POST", path: listPath(this.queue), json: { give_back } };
    }

    /** The length at most doubles, because a few quick calls say little about the next ones. */
    #nextLength(done: number): number {
        const byTime = (done * WORK_AHEAD) / (now() - this.#arrivedAt);
        const bySize = (done * MAX_BYTES) / this.#bytes;
        const length = Math.floor(Math.min(byTime, bySize, 2 * done, MAX_TASKS));
        return length >= 2 ? length : 0;
    }

    async #exchange(wanted: number): Promise<void> {
        clearTimeout(this.#timer);
        this.#timer = undefined;
        this.#bytes = 0;
        const results = this.#results.splice(0);
        const giveBack = this.#waiting.splice(0).map((it) => it.nonce);
        const terms = this.#terms;
        if (!terms || results.length + giveBack.length === 0) return;

        const take = Array.from({ length: wanted }, nonce);
        for (const it of take) this.#unused.add(it);
        if (wanted > 0) {
            this.isGranted = false;
            this.session.leases.set(this.#id, this);
        }

        const request = {
            finish: results.map((it) => it.json),
            giveBack,
            take,
            terms,
            prefetch: true,
        };
        const usableUntil = now() + Math.min(ANSWER_WITHIN, terms.ttl / 4);
        let answer: Exchanged | undefined;
        try {
            answer = await this.session.exchanges.send(this.queue, request);
        } catch {
            // An answer that was lost may have had tasks.
            void this.#giveBackLater([...giveBack, ...take], terms.ttl);
        }

        if (wanted > 0) this.isGranted = true;
        for (const [at, { settle }] of results.entries()) settle(answer?.accepted[at] ?? false);
        if (!answer) return;

        this.#forget(giveBack);
        if (wanted === 0) return;
        this.#adopt(take, answer.tasks);
        if (now() > usableUntil) await this.close();
    }

    #adopt(nonces: number[], tasks: Exchanged["tasks"]): void {
        for (const [at, nonce] of nonces.entries()) {
            const task = tasks[at];
            if (task) this.#waiting.push({ nonce, task });
            else this.#forget([nonce]);
        }
        if (this.#waiting.length === 0) return;

        this.#arrivedAt = now();
        this.#timer = setTimeout(() => {
            void this.close();
            this.confirm();
        }, BEGIN_WITHIN);
    }

    /** Tries until the leader answers, or until the leases have ended. */
    async #giveBackLater(giveBack: number[], ttl: number): Promise<void> {
        const expires = now() + ttl;
        while (giveBack.length > 0 && now() < expires) {
            // The node may still be working on the request to take.
            await sleepInBackground(RETRY);
            try {
                await this.session.exchanges.send(this.queue, { giveBack });
                break;
            } catch (error) {
                if (!hasCode(error, ...TRANSIENT, ...STOPPING)) break;
            }
        }
        this.#forget(giveBack);
    }

    #forget(nonces: number[]): void {
        for (const it of nonces) this.#unused.delete(it);
        if (this.#unused.size === 0) this.session.leases.delete(this.#id);
    }
}
