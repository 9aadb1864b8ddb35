// Tells the keeper whether the program's event loop is blocked.

import { writeSync } from "node:fs";
import { now } from "./time.js";

/** All leases share the pings, of which there is at most one in this time. */
const MIN_INTERVAL = 50;

export class Pings {
    /** When the ping was sent that has no answer yet. */
    #sentAt: number | undefined;
    #answeredAt = -Infinity;
    #hasWarned = false;

    constructor(private readonly send: () => void) {}

    /** For how long the loop has not answered. Unless a ping is under way, this sends one. */
    blockedFor(): number {
        if (this.#sentAt !== undefined) return now() - this.#sentAt;

        if (now() - this.#answeredAt >= MIN_INTERVAL) {
            this.#sentAt = now();
            this.send();
        }
        return 0;
    }

    noteAnswer(): void {
        this.#sentAt = undefined;
        this.#answeredAt = now();
        this.#hasWarned = false;
    }

    /** Says what the blocked loop has led to, once until it answers. */
    warn(consequence: string): void {
        if (this.#hasWarned || this.#sentAt === undefined) return;
        this.#hasWarned = true;

        const text =
            `the event loop is blocked, so ${consequence}; look for a synchronous call or an ` +
            "endless loop, and restart the worker if it does not resume";
        try {
            // `onWarning` and `console` would wait for the blocked thread.
            writeSync(2, `MeshWarning: ${text}\n`);
        } catch {
            // Standard error is closed or full.
        }
    }
}
