// The answers of `reply` with `wait: false` that the node has not confirmed yet.

import type { Client } from "./client.js";
import type { Data } from "./data.js";
import { MeshError } from "./errors.js";
import { abortable } from "./time.js";

/** A caller waits while so many answers or bytes are on their way. */
const [MAX_ANSWERS, MAX_BYTES] = [256, 1 << 20];

export class Answers {
    /** The oldest first. None of them rejects. */
    readonly #pending = new Set<Promise<void>>();
    #bytes = 0;

    constructor(private readonly client: Client) {}

    async send(path: string, body: Data, signal: AbortSignal | undefined): Promise<void> {
        signal?.throwIfAborted();
        while (this.#pending.size >= MAX_ANSWERS || this.#bytes >= MAX_BYTES) {
            const [oldest] = this.#pending;
            await abortable(oldest ?? Promise.resolve(), signal);
        }
        this.client.closing.throwIfAborted();

        const sending = this.#post(path, body).then(() => {
            this.#pending.delete(sending);
            this.#bytes -= body.length;
        });
        this.#pending.add(sending);
        this.#bytes += body.length;
    }

    /** Waits for the answers that were given before this call. */
    async drain(signal?: AbortSignal): Promise<void> {
        await abortable(Promise.all(this.#pending), signal);
    }

    async #post(path: string, body: Data): Promise<void> {
        try {
            await this.client.send("POST", path, { body, repeat: "never" });
        } catch (error) {
            const why = error instanceof MeshError ? error.summary : String(error);
            this.client.warn(`an answer was not sent: ${why}`);
        }
    }
}
