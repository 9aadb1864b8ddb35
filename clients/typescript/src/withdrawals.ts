// Cancels and forgets tasks by their ids or keys (ADR 0175).

import { abbreviate } from "./adding.js";
import type { Client } from "./client.js";
import { escape, type Wire } from "./data.js";
import { MeshError } from "./errors.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { requireOptions } from "./options.js";

/** The tasks with this key, or with any key that begins with this prefix. Neither is a pattern. */
export type Keys = { key: string; keyPrefix?: never } | { keyPrefix: string; key?: never };
/** How many tasks were forgotten, without their subtasks. `skipped` has the ids of unknown ones. */
export type Forgotten = Wire["Withdrawn"];

interface KeyFields {
    key?: string;
    key_prefix?: string;
}

/** A key that is undefined by mistake must not select the tasks of all tenants. */
export function keyFields(options: { key?: unknown; keyPrefix?: unknown }): KeyFields {
    for (const name of ["key", "keyPrefix"] as const) {
        if (name in options && typeof options[name] !== "string")
            throw new TypeError(`${name} must be a text, and is ${String(options[name])}`);
    }
    return { key: options.key, key_prefix: options.keyPrefix } as KeyFields;
}

function requireKeys(keys: Keys): KeyFields {
    requireOptions(keys, ["key", "keyPrefix"]);
    if (Object.keys(keys).length !== 1) throw new TypeError("pass either { key } or { keyPrefix }");
    return keyFields(keys);
}

export async function cancelKeys(
    client: Client,
    queue: string,
    keys: Keys,
    signal: AbortSignal | undefined,
): Promise<number> {
    const [path, request] = [
        `cancellations/${escape(queue)}`,
        { query: { ...requireKeys(keys) }, signal },
    ];
    return (await client.askRetrying<Wire["Cancellation"]>("POST", path, request)).cancelled;
}

export async function forget(
    client: Client,
    queue: string,
    which: string | Iterable<string> | Keys,
    signal: AbortSignal | undefined,
): Promise<Forgotten> {
    const send = (fields: object): Promise<Forgotten> => {
        const json = { ...fields, forget: true };
        return client.askRetrying("POST", `withdrawals/${escape(queue)}`, { json, signal });
    };
    if (typeof which !== "string" && !(Symbol.iterator in Object(which)))
        return send(requireKeys(which as Keys));

    const ids = typeof which === "string" ? [which] : [...(which as Iterable<string>)];
    const total: Forgotten = { forgotten: 0, skipped: [] };
    for (let at = 0; at < ids.length; at += MAX_BATCH_TASKS) {
        const { forgotten, skipped } = await send({ ids: ids.slice(at, at + MAX_BATCH_TASKS) });
        total.forgotten += forgotten;
        total.skipped.push(...skipped);
    }
    requireAllGone(queue, total);
    return total;
}

function requireAllGone(queue: string, total: Forgotten): void {
    const kept = total.skipped.filter((it) => it.reason !== "unknown");
    if (kept.length === 0) return;

    const summary = `${abbreviate(kept.map((it) => it.id))} in ${queue} could not be forgotten`;
    if (kept.some((it) => it.reason === "not_own")) {
        const help = `the tasks of others need the right \`manage:${queue}\``;
        throw new MeshError("denied", summary, help, total);
    }
    throw new MeshError("conflict", summary, "try again when their workers have stopped", total);
}
