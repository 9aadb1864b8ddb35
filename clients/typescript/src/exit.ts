// Gives back what the process holds when it exits or gets a signal that ends it.

import { constants } from "node:os";
import { STOP_TIMEOUT } from "./keeper-messages.js";
import { catchUp } from "./keeper.js";
import { ignore, TIMEOUT } from "./time.js";

const SIGNALS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;

/** Why a session ends. Without any field, the program has closed it. */
export interface Stop {
    /** The program has crashed or called `process.exit`, which costs an attempt if a task ran alone. */
    fault?: unknown;
    /** A subprocess may go on with the work, so claims have to last until they expire. */
    keepsClaims?: boolean;
}

export interface Holder {
    readonly handlesSignals: boolean;
    /** Returns a cell that the keeper sets to 1 when all is given back. */
    stop(why: Stop): Int32Array | undefined;
}

const holders = new Set<Holder>();
let isListening = false;
let isSignalled = false;
let isExiting = false;
let crash: unknown;

/** The default of `onWarning`. */
export function emitWarning(text: string): void {
    if (!isExiting) return process.emitWarning(text, "MeshWarning");
    // Node.js prints a warning in the next tick, which a process that exits does not reach.
    console.error(`MeshWarning: ${text}`);
}

function stopAll(why: Stop): void {
    isExiting = true;
    for (const ended of [...holders].map((it) => it.stop(why))) {
        // The keeper has its own timeouts, and notifies while it goes on. This one is for its failure.
        while (ended && Atomics.load(ended, 0) === 0) {
            if (Atomics.wait(ended, 0, 0, TIMEOUT + STOP_TIMEOUT) === "timed-out") return;
        }
    }
    // The keeper warns of tasks that it could not withdraw.
    catchUp();
}

function onExit(code: number): void {
    const fault = crash ?? new Error(`the worker called process.exit(${code}) during the task`);
    // An exit after a signal comes from the program's own handler.
    stopAll(crash === undefined && isSignalled ? {} : { fault });
}

function onCrash(error: unknown): void {
    if (process.listenerCount("uncaughtException") === 0) crash = error;
}

function onSignal(signal: NodeJS.Signals): void {
    isSignalled = true;
    // Libraries such as signal-exit end the process only if they see no other listener.
    process.removeListener(signal, onSignal);
    if (process.listenerCount(signal) > 0) {
        process.nextTick(() => isListening && process.prependListener(signal, onSignal));
        return;
    }
    // A terminal that closes, and `timeout`, send their signal twice. A second Ctrl-C is meant.
    if (signal !== "SIGINT") process.on(signal, ignore);
    stopAll({ keepsClaims: process.getActiveResourcesInfo().includes("ProcessWrap") });
    process.off(signal, ignore);
    process.kill(process.pid, signal);
    // Process 1 ignores a signal that has no handler.
    process.exit(128 + constants.signals[signal]);
}

function listen(): void {
    const isWanted = [...holders].some((it) => it.handlesSignals);
    if (isWanted === isListening) return;
    isListening = isWanted;
    for (const signal of SIGNALS) {
        if (isWanted) process.prependListener(signal, onSignal);
        else process.removeListener(signal, onSignal);
    }
}

export function register(holder: Holder): void {
    if (holders.add(holder).size === 1) {
        process.on("exit", onExit).on("uncaughtExceptionMonitor", onCrash);
    }
    listen();
}

export function unregister(holder: Holder): void {
    if (holders.delete(holder) && holders.size === 0) {
        process.off("exit", onExit).off("uncaughtExceptionMonitor", onCrash);
    }
    listen();
}

/**
 * Lets a pending signal take effect. Ctrl-C also ends a subprocess, whose failure the program may
 * see first.
 */
export async function yieldToSignals(): Promise<void> {
    // Only the second turn is sure to follow a poll of the event loop.
    for (let turn = 0; turn < 2; turn++) await new Promise(setImmediate);
}
