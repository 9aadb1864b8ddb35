// Requests about a lease as plain data, so that the program's thread or the keeper can send them.

import type { Client, Query } from "./client.js";
import { escape, type Name } from "./data.js";
import { hasCode } from "./errors.js";
import { store } from "./payloads.js";

export interface Action {
    method: string;
    path: string;
    query?: Query;
    json?: Record<string, unknown>;
    /** Requests that are sent first and may fail, such as the output of an attempt. */
    before?: Action[];
    /** Requests that are sent first and have to succeed. */
    requires?: Action[];
    /** A result, which goes into `json`, or into a file if it is long. */
    result?: { queue: string; data: Name };
    /** Whether it ends all attempts of a worker, so that results and logs have to go first. */
    endsWorker?: boolean;
}

/**
 * Reports all attempts of a worker in one queue as lost. The leader counts only those that ran
 * alone, and lets a task run alone after its second loss (ADR 0084).
 */
export function crashReport(queue: string, worker: number, cause: string): Action {
    const path = `attempts/${escape(queue)}`;
    return { method: "DELETE", path, query: { worker, cause }, endsWorker: true };
}

/** Moves the result of an action into its `json`. */
export async function storeResult(client: Client, action: Action): Promise<void> {
    if (!action.result) return;
    const { queue, data } = action.result;
    const field = await store(client, queue, "result", data);
    action.json = { ...action.json, ...field };
    action.result = undefined;
}

/** Sends an action once, and returns the text of the answer. */
export async function perform(client: Client, action: Action): Promise<string> {
    if (action.result) await storeResult(client, action);
    try {
        for (const other of action.before ?? []) await perform(client, other);
    } catch (error) {
        // A log that the node refuses must not cost the result.
        if (hasCode(error, "unreachable")) throw error;
    }
    for (const other of action.requires ?? []) await perform(client, other);

    const { method, path, query, json } = action;
    return (await client.send(method, path, { query, json, once: true })).body;
}
