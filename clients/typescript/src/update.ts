// Read-modify-write of a value under a lock, which the node holds while a stream is open.

import type { Client } from "./client.js";
import type { Call } from "./connection.js";
import { decode, escape, fromBytes, parseJson, serialize } from "./data.js";
import type { Data, Input, Name, Wire } from "./data.js";
import { hasCode } from "./errors.js";
import { abortable, ms, now, YEAR, type Abortable, type Duration } from "./time.js";

/** The node retries a commit through an election, for so long beyond the usual timeout. */
const COMMIT_TIMEOUT = 20_000;

export interface UpdateOptions extends Abortable {
    /** After so long the new value expires. By default it stays. */
    ttl?: Duration;
    /** How long to wait while others hold the lock. The default is 5 minutes. */
    wait?: Duration;
}

/** Makes the new value of the current one, which is undefined if there is none. */
export type Edit = (value: Data | undefined) => Input | Promise<Input>;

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
    edit: Edit,
    { ttl, wait = 300_000, signal }: UpdateOptions,
): Promise<Data> {
    if (typeof edit !== "function") throw new TypeError("the second argument is a function");
    const path = `updates/${escape(key)}`;
    const ttlMs = ms(ttl);
    const deadline = now() + Math.min(ms(wait), YEAR);

    for (;;) {
        const [call, event] = await lock(client, path, deadline, signal);
        try {
            const json = await event;
            if (json === undefined) continue;

            const { id, value } = parseJson<Wire["BegunUpdate"]>(json);
            const editing = Promise.resolve(edit(value == null ? undefined : decode(value)));
            const edited = await abortable(editing, signal);
            if (edited === undefined)
                throw new TypeError("the function of `update` has to return the new value");

            const body = serialize(edited);
            const query = { id, ttl_ms: ttlMs };
            try {
                const request = { body, query, waiting: COMMIT_TIMEOUT, signal };
                await client.send("PUT", path, { ...request, repeat: "never" });
                return typeof body === "string" ? body : fromBytes(body);
            } catch (error) {
                if (!hasCode(error, "lost") || now() >= deadline) throw error;
            }
        } finally {
            call.cancel();
        }
    }
}
