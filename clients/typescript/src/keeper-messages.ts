// What the program's thread and the keeper tell each other.

import type { Action } from "./actions.js";
import type { Settings } from "./client.js";
import type { MeshError } from "./errors.js";
import type { Fence } from "./models.js";
import type { Moment } from "./time.js";

/** The longest time for which a program that ends waits for its node, unless it has a map. */
export const STOP_TIMEOUT = 3000;
/** How long one request waits for a task. */
export const TAKE_WAIT = 60_000;

/** What all duties have. */
export interface Terms {
    id: number;
    session: number;
    ttl: number;
    /** When the lease was granted. */
    at: Moment;
}

/** A request for a task, which may be granted while the event loop is blocked. */
export interface TakeDuty extends Terms {
    kind: "take";
    path: string;
    nonce: number;
    worker: number;
    untilEmpty: boolean;
    /** Separated by commas, and empty for any author. */
    authors: string;
    /** Further queues, separated by commas. */
    also: string;
    /** Whether the attempts end with this process. */
    endsWithProcess: boolean;
}

export interface AttemptDuty extends Terms {
    kind: "attempt";
    path: string;
    fence: Fence;
    /** Who holds the attempt, and when it reaches its time limit, on the clock of `now`. */
    limit?: { worker: number; ends: number };
}

/** Something that the keeper looks after, until a `drop` or another duty with its id. */
export type Duty =
    TakeDuty | AttemptDuty | (Terms & { kind: "claim" | "agent"; action: Action; fence?: Fence });

/** Both threads have to ask for a task in the same way. */
export function takeRequest(duty: TakeDuty, wait_ms: number): Pick<Action, "query" | "json"> {
    const { nonce, worker, ttl: ttl_ms, untilEmpty: until_empty, authors, also } = duty;
    const ends_with = duty.endsWithProcess ? process.pid : undefined;
    return {
        query: { authors: authors || undefined, also: also || undefined, ends_with },
        json: { nonce, worker, ttl_ms, until_empty, wait_ms },
    };
}

/** A call of the method of `MapTasks` with this name. */
export type MapStep =
    | { name: "add"; tasks: object[]; trace: string | undefined }
    | { name: "forget"; last: number }
    | { name: "end"; consumed: number; keepsResults: boolean };

/** The keeper replies with an `answer` that has the same id. */
export interface MapRequest {
    kind: "map";
    id: number;
    session: number;
    queue: string;
    prefix: string;
    step: MapStep;
}

/** Ends a session with the actions of `first`, `rest` and `last` in turn, and sets `ended` to 1. */
export interface EndRequest {
    kind: "end";
    session: number;
    first: Action[];
    rest: Action[];
    last: Action[];
    ended: Int32Array;
}

export type ToKeeper =
    | Duty
    | MapRequest
    | EndRequest
    | { kind: "open"; session: number; settings: Settings }
    /** Duties wait in shared memory. */
    | { kind: "collect" }
    | { kind: "drop"; id: number }
    | { kind: "pong" };

export type FromKeeper =
    | { kind: "renewed"; id: number; at: Moment }
    | { kind: "failed"; id: number; code: string; message: string }
    | {
          kind: "answer";
          id: number;
          error?: Pick<MeshError, "code" | "summary" | "help" | "details">;
      }
    | { kind: "warning"; id: number; text: string }
    /** The end of a session takes longer, because a map still withdraws tasks. */
    | { kind: "ending"; id: number }
    /** The keeper has given up the task, because the event loop was blocked. */
    | { kind: "revoked"; id: number }
    | { kind: "ended"; id: number }
    | { kind: "ping" };
