// Read-modify-write of a value under a lock, which the node holds while a stream is open.

import { isAnyArrayBuffer } from "node:util/types";
import type { Client } from "./client.js";
import type { Call } from "./connection.js";
import { decode, escape, fromBytes, parseJson } from "./data.js";
import type { Data, Name, Wire } from "./data.js";
import { hasCode, MeshError } from "./errors.js";
import { stringify } from "./json.js";
import { decodeValue, JSON_TYPE, serialize } from "./values.js";
import {
    abortable,
    MAX_TIMER,
    ms,
    now,
    onAbort,
    YEAR,
    type Abortable,
    type Duration,
} from "./time.js";

/** The node retries a commit through an election, for so long beyond the usual timeout. */
const COMMIT_TIMEOUT = 20_000;
/** A conditional write also waits for the lock, and for the last write of another node. */
export const CONDITION_TIMEOUT = 60_000;

export interface UpdateOptions extends Abortable {
    /** After so long the new value expires. By default it stays. */
    ttl?: Duration;
    /** How long to wait while others hold the lock. The default is 5 minutes. */
    wait?: Duration;
}

/** Makes the new value of the current one, which is undefined if there is none. */
export type Edit = (value: Data | undefined) => string | Uint8Array | Promise<string | Uint8Array>;

/** The same for decoded JSON. */
export type JsonEdit<T> = (value: T | undefined) => T | Promise<T>;

function decodeJson(key: Name, data: Data): unknown {
    try {
        return decodeValue(data, JSON_TYPE);
    } catch (cause) {
        const why = (cause as Error).message;
        throw new SyntaxError(`the value of ${String(key)} is not JSON: ${why}`, { cause });
    }
}

/** The next call of the function has to get what this one has returned. */
function encode(value: unknown, isJson: boolean): Data {
    const isBytes = value instanceof Uint8Array || isAnyArrayBuffer(value);
    if (isJson) {
        if (isBytes) throw new TypeError("the function of `update` has returned bytes, not JSON");
        return stringify(value);
    }

    if (typeof value !== "string" && !isBytes) {
        throw new TypeError(
            "the function of `update` has returned neither a text nor bytes, and its next call " +
                "would get that as a text: pass `json: true`",
        );
    }
    return serialize(value);
}

/** Waits for the lock. Returns its stream, and the first event of that unless the node stops. */
async function lock(
    client: Client,
    path: string,
    deadline: number,
    signal: AbortSignal | undefined,
): Promise<[Call, Promise<string | undefined>]> {
    let receive: (json: string | undefined) => void;
    const event = new Promise<string | undefined>((resolve) => (receive = resolve));
    const call = await client.send("GET", path, {
        waiting: Math.max(1000, deadline - now()),
        isWait: true,
        onEvent: (_call, _id, json) => receive(json),
        signal,
    });
    return [call, event];
}

export async function update(
    client: Client,
    key: Name,
    edit: JsonEdit<unknown>,
    options: UpdateOptions & { json?: boolean },
): Promise<unknown> {
    if (typeof edit !== "function") throw new TypeError("the second argument must be a function");
    const { wait = 300_000, signal } = options;
    const deadline = now() + Math.min(ms(wait), YEAR);

    // This may be a call of an `edit`, and all permits may be held by those who wait for that.
    if (client.runningEdits > 0) return updateUnderLock(client, key, edit, deadline, options);

    await acquirePermit(client, deadline, signal);
    try {
        return await updateUnderLock(client, key, edit, deadline, options);
    } finally {
        client.updates.release();
    }
}

async function acquirePermit(
    client: Client,
    deadline: number,
    signal?: AbortSignal,
): Promise<void> {
    const stop = new AbortController();
    const turn = client.updates.acquire(stop.signal);
    if (!turn) return;

    const summary = "other updates of this connection have used up the timeout";
    const giveUp = (): void =>
        stop.abort(new MeshError("busy", summary, "make fewer at a time, or wait longer"));
    const timer = setTimeout(giveUp, Math.min(deadline - now(), MAX_TIMER));
    const stopListening = onAbort(signal, () => stop.abort(signal?.reason));
    try {
        await turn;
    } finally {
        clearTimeout(timer);
        stopListening();
    }
}

async function runEdit(client: Client, edit: JsonEdit<unknown>, value: unknown): Promise<unknown> {
    client.runningEdits++;
    try {
        return await edit(value);
    } finally {
        client.runningEdits--;
    }
}

async function updateUnderLock(
    client: Client,
    key: Name,
    edit: JsonEdit<unknown>,
    deadline: number,
    { ttl, signal, json: isJson = false }: UpdateOptions & { json?: boolean },
): Promise<unknown> {
    const path = `updates/${escape(key)}`;
    const ttlMs = ms(ttl);

    for (;;) {
        const [call, event] = await lock(client, path, deadline, signal);
        try {
            const json = await event;
            if (json === undefined) continue;

            const { id, value } = parseJson<Wire["BegunUpdate"]>(json);
            const old = value == null ? undefined : decode(value);
            const argument = isJson && old !== undefined ? decodeJson(key, old) : old;
            const edited = await abortable(runEdit(client, edit, argument), signal);
            if (edited === undefined)
                throw new TypeError("the function of `update` has to return the new value");

            const body = encode(edited, isJson);
            const query = { id, ttl_ms: ttlMs };
            try {
                const request = { body, query, waiting: COMMIT_TIMEOUT, signal };
                await client.send("PUT", path, { ...request, repeat: "never" });
                if (isJson) return decodeJson(key, body);
                return typeof body === "string" ? body : fromBytes(body);
            } catch (error) {
                if (!hasCode(error, "lost") || now() >= deadline) throw error;
            }
        } finally {
            call.cancel();
        }
    }
}
