// Durations, clocks, and waits that an AbortSignal ends.

import { MeshError } from "./errors.js";
import { Table } from "./table.js";

/** Milliseconds, or a text with units, such as `"30s"`, `"1h30m"` or `"7d"`. */
export type Duration = number | string;

export interface Abortable {
    /** Ends the call, which then rejects with the signal's reason. A write may still happen. */
    signal?: AbortSignal | undefined;
}

/** The timeout of a request, and the delay before a retry or the next poll. */
export const TIMEOUT = 10_000;
export const RETRY = 200;
/** The time that stands for no limit, where a node has to be told one. */
export const YEAR = 365 * 86_400_000;
/** A longer timer would fire at once. */
export const MAX_TIMER = 2 ** 31 - 1;

const UNITS = new Map(
    Object.entries({
        "ms msec msecs millisecond milliseconds": 1,
        "s sec secs second seconds": 1000,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
        "w wk week weeks": 7 * 86_400_000,
    }).flatMap(([words, unit]) => words.split(" ").map((word) => [word, unit] as const)),
);

function parse(text: string): number {
    let [total, previous, end] = [0, Infinity, 0];
    for (const part of text.matchAll(/(?:^|[\s,]*)(\d+(?:\.\d*)?|\.\d+)\s*([A-Za-z]+)/gy)) {
        const [whole, number = "", word = ""] = part;
        // Other programs take a lone M for months.
        const unit = word === "M" ? undefined : UNITS.get(word.toLowerCase());
        if (unit === undefined || unit >= previous) return NaN;
        [total, previous, end] = [total + Number(number) * unit, unit, end + whole.length];
    }
    return end > 0 && end === text.length ? total : NaN;
}

/** Whole milliseconds, which a node accepts also for `Infinity`. */
export function ms(duration: Duration): number;
export function ms(duration: Duration | undefined): number | undefined;
export function ms(duration: Duration | undefined): number | undefined {
    if (duration === undefined) return undefined;
    const value = typeof duration === "string" ? parse(duration.trim()) : duration;
    if (typeof value !== "number" || !(value >= 0)) {
        const shown = typeof duration === "string" ? JSON.stringify(duration) : String(duration);
        const help =
            'pass milliseconds as a number, or a text with units, such as "90s" or "1h30m"';
        throw new MeshError("usage", `${shown} is not a duration`, help);
    }
    return Math.round(Math.min(value, 100 * YEAR));
}

/** A monotonic clock in milliseconds, which all threads share. */
export function now(): number {
    const [seconds, nanoseconds] = process.hrtime();
    return seconds * 1000 + nanoseconds / 1e6;
}

/** A moment on two clocks: the monotonic one stops while the machine sleeps. */
export type Moment = readonly [monotonic: number, wall: number];

export const moment = (): Moment => [now(), Date.now()];

/** What is left of a lease that was renewed at `at`, less 1 % for the drift of clocks. */
export function timeLeft(ttl: number, at: Moment): number {
    return ttl * 0.99 - Math.max(now() - at[0], Date.now() - at[1]);
}

const listeners = new WeakMap<AbortSignal, Table<() => void>>();

/**
 * Calls `listener` at the abort, and returns what removes it. All listeners of a signal share one
 * registration, because Node.js warns of a leak above ten.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
    if (!signal) return ignore;
    let all = listeners.get(signal);
    if (!all) {
        const created = (all = new Table());
        listeners.set(signal, created);
        signal.addEventListener("abort", () => created.values().forEach((it) => it()), {
            once: true,
        });
    }
    const id = all.add(listener);
    return () => all.delete(id);
}

/** Stops waiting for `work` at the abort. The work itself goes on. */
export function abortable<T>(work: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
    if (!signal) return work;
    return new Promise((resolve, reject) => {
        const abort = (): void => reject(signal.reason as Error);
        const remove = onAbort(signal, abort);
        if (signal.aborted) abort();
        work.then(resolve, reject).finally(remove).catch(ignore);
    });
}

export async function sleep(time: number, signal?: AbortSignal): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    try {
        await abortable(new Promise((resolve) => (timer = setTimeout(resolve, time))), signal);
    } finally {
        clearTimeout(timer);
    }
}

/** A sleep that does not keep the process alive. */
export function sleepInBackground(time: number): Promise<void> {
    return new Promise((resolve) => setTimeout(resolve, time).unref());
}

export function ignore(): void {}
