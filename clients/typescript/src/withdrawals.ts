// Cancels and forgets tasks by their ids or keys (ADR 0175).

import { abbreviate } from "./adding.js";
import type { Client } from "./client.js";
import { escape, type Wire } from "./data.js";
import { MeshError } from "./errors.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { requireOptions } from "./options.js";

/** The tasks with this key, or with any key that begins with this prefix. Neither is a pattern. */
export type Keys = { key: string; keyPrefix?: never } | { keyPrefix: string; key?: never };

/** The node goes through the tasks of a prefix in many commits. */
const LONG_REQUEST = 600_000;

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
    const request = { query: { ...requireKeys(keys) }, waiting: LONG_REQUEST, signal };
    const path = `cancellations/${escape(queue)}`;
    return (await client.askRetrying<Wire["Cancellation"]>("POST", path, request)).cancelled;
}

export async function forget(
    client: Client,
    queue: string,
    which: string | Iterable<string> | Keys,
    signal: AbortSignal | undefined,
): Promise<number> {
    const send = (fields: object): Promise<Wire["Withdrawn"]> => {
        const request = { json: { ...fields, forget: true }, waiting: LONG_REQUEST, signal };
        return client.askRetrying("POST", `withdrawals/${escape(queue)}`, request);
    };
    if (typeof which !== "string" && !(Symbol.iterator in Object(which)))
        return (await send(requireKeys(which as Keys))).forgotten;

    const ids = typeof which === "string" ? [which] : [...(which as Iterable<string>)];
    const total: Wire["Withdrawn"] = { forgotten: 0, skipped: [] };
    for (let at = 0; at < ids.length; at += MAX_BATCH_TASKS) {
        const { forgotten, skipped } = await send({ ids: ids.slice(at, at + MAX_BATCH_TASKS) });
        total.forgotten += forgotten;
        total.skipped.push(...skipped.filter((it) => it.reason !== "unknown"));
    }
    if (total.skipped.length > 0) throw notForgotten(queue, total);
    return total.forgotten;
}

function notForgotten(queue: string, total: Wire["Withdrawn"]): MeshError {
    const ids = abbreviate(total.skipped.map((it) => it.id));
    const summary = `${ids} in ${queue} could not be forgotten`;
    if (total.skipped.some((it) => it.reason === "not_own")) {
        const help = `the tasks of others need the right \`manage:${queue}\``;
        return new MeshError("denied", summary, help, total);
    }
    return new MeshError("conflict", summary, "try again when their workers have stopped", total);
}
