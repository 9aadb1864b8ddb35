// Timers that many calls or leases share, because most of those end within a millisecond.

import { Table } from "./table.js";
import { MAX_TIMER, now } from "./time.js";

/** A timer that is over BLOCKED ms late means a blocked event loop: the call gets GRACE ms more. */
const [BLOCKED, GRACE] = [500, 5000];

export interface Timed {
    /** On the clock of `now`. */
    deadline: number;
    expire(): void;
}

/** Timeouts that do not blame the node for a blocked event loop, nor keep the process alive. */
export class Deadlines {
    #timer: NodeJS.Timeout | undefined;
    #earliest = Infinity;

    constructor(private readonly pending: () => Iterable<Timed>) {}

    /** Has to be told of each deadline that `pending` gains. */
    expect(deadline: number): void {
        if (deadline >= this.#earliest) return;
        this.stop();
        this.#earliest = deadline;
        const delay = Math.min(Math.max(1, Math.ceil(deadline - now())), MAX_TIMER);
        this.#timer = setTimeout(() => this.#check(), delay).unref();
    }

    stop(): void {
        clearTimeout(this.#timer);
        this.#earliest = Infinity;
    }

    #check(): void {
        this.stop();
        const time = now();
        for (const it of this.pending()) {
            if (time - it.deadline > BLOCKED) it.deadline = time + GRACE;
            if (it.deadline <= time) it.expire();
            else this.expect(it.deadline);
        }
    }
}

const intervals = new Map<number, { timer: NodeJS.Timeout; steps: Table<() => void> }>();

/** Like `setInterval`, but the first step may come early. Returns what stops it. */
export function every(period: number, step: () => void): () => void {
    let interval = intervals.get(period);
    if (!interval) {
        interval = { timer: setInterval(tick, period, period), steps: new Table() };
        intervals.set(period, interval);
    }
    const { timer, steps } = interval;
    const id = steps.add(step);
    if (steps.size === 1) timer.ref();
    return () => {
        if (steps.delete(id) && steps.size === 0) timer.unref();
    };
}

function tick(period: number): void {
    const interval = intervals.get(period);
    if (interval?.steps.size) return interval.steps.values().forEach((step) => step());
    clearInterval(interval?.timer);
    intervals.delete(period);
}
