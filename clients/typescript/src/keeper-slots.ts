// Shared memory in which new duties wait for the keeper. Most tasks end before it looks there, and
// then cost no message, which would wake its thread.

import type { Duty } from "./keeper-messages.js";

/** The longest time that a duty waits. */
export const COLLECT_DELAY = 250;
/** A shorter lease cannot afford that delay. */
const MIN_TTL = 20 * COLLECT_DELAY;
const [SLOTS, SLOT_BYTES] = [256, 1024];
/** The cell after those of the slots. It is 1 from a request to collect until the keeper does. */
const IS_REQUESTED = SLOTS;

export class Slots {
    /** For each slot, the version of its duty, or 0. The thread that resets it has the duty. */
    readonly #cells: Int32Array;
    readonly #texts: Buffer;
    readonly #free = [...Array(SLOTS).keys()];
    readonly #slotOfId = new Map<number, number>();
    #version = 0;

    constructor(readonly memory = new SharedArrayBuffer(SLOTS * (SLOT_BYTES + 4) + 4)) {
        this.#texts = Buffer.from(memory, 0, SLOTS * SLOT_BYTES);
        this.#cells = new Int32Array(memory, SLOTS * SLOT_BYTES);
    }

    /** Returns false if the duty needs a message. */
    offer(duty: Duty): boolean {
        if (duty.ttl < MIN_TTL || typeof duty.fence === "bigint") return false;
        const text = `${JSON.stringify(duty)}\n`;
        const slot = Buffer.byteLength(text) <= SLOT_BYTES ? this.#free.pop() : undefined;
        if (slot === undefined) return false;
        this.#slotOfId.set(duty.id, slot);
        this.#texts.write(text, slot * SLOT_BYTES);
        this.#version = (this.#version % 2 ** 30) + 1;
        Atomics.store(this.#cells, slot, this.#version);
        return true;
    }

    /** Returns true if a duty with this id still waited, so that the keeper does not know of it. */
    withdraw(id: number): boolean {
        const slot = this.#slotOfId.get(id);
        if (slot === undefined) return false;
        this.#slotOfId.delete(id);
        this.#free.push(slot);
        return Atomics.exchange(this.#cells, slot, 0) !== 0;
    }

    /** After an offer: whether the keeper has to be told to collect. */
    needsRequest(): boolean {
        return Atomics.exchange(this.#cells, IS_REQUESTED, 1) === 0;
    }

    /** For the keeper: takes the duties that wait. */
    *collect(): Generator<Duty> {
        Atomics.store(this.#cells, IS_REQUESTED, 0);
        for (let slot = 0; slot < SLOTS; slot++) {
            const version = Atomics.load(this.#cells, slot);
            if (version === 0) continue;
            const text = this.#texts.toString("utf8", slot * SLOT_BYTES, (slot + 1) * SLOT_BYTES);
            // With another version, the text may have changed while it was read.
            if (Atomics.compareExchange(this.#cells, slot, version, 0) === version)
                yield JSON.parse(text.slice(0, text.indexOf("\n"))) as Duty;
        }
    }
}
