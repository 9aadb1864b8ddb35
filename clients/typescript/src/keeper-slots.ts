// Shared memory in which new duties wait for the keeper. Most tasks end before it looks there, and
// then cost no message, which would wake its thread.

import type { AttemptDuty, TakeDuty } from "./keeper-messages.js";

type Duty = TakeDuty | AttemptDuty;

/** The longest time that a duty waits. */
export const COLLECT_DELAY = 250;
/** A shorter lease cannot afford that delay. */
const MIN_TTL = 20 * COLLECT_DELAY;
const [SLOTS, SLOT_BYTES] = [256, 1024];
/** A slot has these numbers, and then lines with the path, the queues and the authors. JSON is far slower. */
enum Field {
    IsTake,
    Id,
    Session,
    Ttl,
    Monotonic,
    Wall,
    Fence,
    LimitEnds,
    Nonce,
    Worker,
    UntilEmpty,
    EndsWithProcess,
    TextBytes,
}
const TEXT_START = 8 * (Field.TextBytes + 1);
/** The cell after those of the slots. It is 1 from a request to collect until the keeper does. */
const IS_REQUESTED = SLOTS;

export class Slots {
    /** For each slot, the version of its duty, or 0. The thread that resets it has the duty. */
    readonly #cells: Int32Array;
    readonly #numbers: Float64Array;
    readonly #texts: Buffer;
    readonly #free = [...Array(SLOTS).keys()];
    readonly #slotOfId = new Map<number, number>();
    #version = 0;

    constructor(readonly memory = new SharedArrayBuffer(SLOTS * (SLOT_BYTES + 4) + 4)) {
        this.#numbers = new Float64Array(memory, 0, (SLOTS * SLOT_BYTES) / 8);
        this.#texts = Buffer.from(memory, 0, SLOTS * SLOT_BYTES);
        this.#cells = new Int32Array(memory, SLOTS * SLOT_BYTES);
    }

    /** Returns false if the duty needs a message. */
    offer(duty: Duty): boolean {
        if (duty.ttl < MIN_TTL || (duty.kind === "attempt" && typeof duty.fence === "bigint"))
            return false;
        const text = `${duty.path}\n${duty.kind === "take" ? `${duty.also}\n${duty.authors}` : ""}`;
        const slot =
            TEXT_START + Buffer.byteLength(text) <= SLOT_BYTES ? this.#free.pop() : undefined;
        if (slot === undefined) return false;
        this.#slotOfId.set(duty.id, slot);
        this.#write(slot, duty, text);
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
            const duty = this.#read(slot);
            // With another version, the slot may have changed while it was read.
            if (Atomics.compareExchange(this.#cells, slot, version, 0) === version) yield duty;
        }
    }

    #write(slot: number, duty: Duty, text: string): void {
        const numbers = this.#numbers;
        const first = (slot * SLOT_BYTES) / 8;
        numbers[first + Field.IsTake] = Number(duty.kind === "take");
        numbers[first + Field.Id] = duty.id;
        numbers[first + Field.Session] = duty.session;
        numbers[first + Field.Ttl] = duty.ttl;
        numbers[first + Field.Monotonic] = duty.at[0];
        numbers[first + Field.Wall] = duty.at[1];
        numbers[first + Field.TextBytes] = this.#texts.write(text, slot * SLOT_BYTES + TEXT_START);
        if (duty.kind === "take") {
            numbers[first + Field.Nonce] = duty.nonce;
            numbers[first + Field.Worker] = duty.worker;
            numbers[first + Field.UntilEmpty] = Number(duty.untilEmpty);
            numbers[first + Field.EndsWithProcess] = Number(duty.endsWithProcess);
        } else {
            numbers[first + Field.Fence] = Number(duty.fence);
            numbers[first + Field.Worker] = duty.limit?.worker ?? 0;
            numbers[first + Field.LimitEnds] = duty.limit?.ends ?? 0;
        }
    }

    #read(slot: number): Duty {
        const get = (field: Field): number => this.#numbers[(slot * SLOT_BYTES) / 8 + field] ?? 0;
        const start = slot * SLOT_BYTES + TEXT_START;
        const text = this.#texts.toString("utf8", start, start + get(Field.TextBytes));
        const [path = "", also = ""] = text.split("\n", 2);
        const at = [get(Field.Monotonic), get(Field.Wall)] as const;
        const terms = { id: get(Field.Id), session: get(Field.Session), ttl: get(Field.Ttl), at };
        if (!get(Field.IsTake)) {
            const duty: AttemptDuty = { ...terms, kind: "attempt", path, fence: get(Field.Fence) };
            const ends = get(Field.LimitEnds);
            if (ends > 0) duty.limit = { worker: get(Field.Worker), ends };
            return duty;
        }
        return {
            ...terms,
            kind: "take",
            path,
            nonce: get(Field.Nonce),
            worker: get(Field.Worker),
            untilEmpty: get(Field.UntilEmpty) === 1,
            endsWithProcess: get(Field.EndsWithProcess) === 1,
            also,
            authors: text.slice(path.length + also.length + 2),
        };
    }
}
