// What the program's thread and the keeper tell each other.

import type { Action } from "./actions.js";
import type { Settings } from "./client.js";
import type { Fence } from "./models.js";
import type { Moment } from "./time.js";

/** The longest time for which a program that ends waits for its node. */
export const STOP_TIMEOUT = 3000;

/** Something that the keeper looks after, until a `drop` or another duty with its id. */
export interface Duty {
    /** `take` is a request for a task, which may be granted while the event loop is blocked. */
    kind: "claim" | "attempt" | "agent" | "take";
    id: number;
    session: number;
    ttl: number;
    /** When the lease was granted. */
    at: Moment;
    /** The renewal, or for `take` that request without waiting. */
    action: Action;
    fence?: Fence;
}

export type ToKeeper =
    | Duty
    | { kind: "open"; session: number; settings: Settings }
    /** Duties wait in shared memory. */
    | { kind: "collect" }
    | { kind: "drop" | "pong"; id: number }
    /** Ends a session with the actions of `first` and then those of `rest`, and sets `ended` to 1. */
    | { kind: "end"; session: number; first: Action[]; rest: Action[]; ended: Int32Array };

export type FromKeeper =
    | { kind: "renewed"; id: number; at: Moment }
    | { kind: "failed"; id: number; code: string; message: string }
    | { kind: "ping" | "ended"; id: number };
