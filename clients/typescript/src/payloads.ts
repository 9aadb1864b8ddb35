// Bodies and results of tasks. Long ones have the name of a file, which goes with their task.

import type { Client } from "./client.js";
import { asBytes, decode, encode, escape, fromBytes } from "./data.js";
import type { Data, Name, Wire } from "./data.js";
import { MeshError } from "./errors.js";
import { download, find, lookUp } from "./files.js";
import type { Task } from "./models.js";
import { now, RETRY, sleep, TIMEOUT } from "./time.js";
import { collect, inPieces, upload } from "./transfer.js";

type Field = "body" | "result" | "checkpoint";
/** A task or a step. */
type HasPayloads = Partial<
    Pick<Wire["Task"], Field | `${Field}_file` | "body_hash" | "result_hash">
>;

/** A longer body or result is uploaded before its request. */
export const MAX_INLINE = 32 << 10;
/** For so long, a file with another hash than the signed one may still be an earlier one. */
const HASH_TIMEOUT = 3000;
/** How many long payloads are uploaded or downloaded at a time. */
export const PARALLEL_LOADS = 8;

/** Returns the field of a request for a payload. `value` is that of a signal. */
export async function store(
    client: Client,
    queue: string,
    field: Field | "value",
    data: Name,
    signal?: AbortSignal,
): Promise<Record<string, Wire["Data"]>> {
    if (Buffer.byteLength(data) <= MAX_INLINE) return { [field]: encode(data) };
    const what = {
        query: { purpose: field === "body" || field === "value" ? "body" : "result" },
        body: [...inPieces(asBytes(data))],
        isRepeatable: true,
        signal,
    };
    const { file } = await upload<Wire["StoredPayload"]>(client, `payloads/${escape(queue)}`, what);
    return { [`${field}_file`]: file };
}

export async function load(
    client: Client,
    task: HasPayloads,
    field: Field,
    signal?: AbortSignal,
    timeout = TIMEOUT,
): Promise<Data | null> {
    const [data = null, name = null] = [task[field], task[`${field}_file`]];
    const signed = field === "checkpoint" ? undefined : task[`${field}_hash`];
    if (data !== null) return decode(data);
    if (name === null) return null;
    // The file's record travels by gossip and the task through the leaders, so it may come later.
    const fits = (hash: string): boolean => (signed ?? hash) === hash;
    let file = await find(client, name, signal);
    for (const began = now(); !file || !fits(file.hash); file = await find(client, name, signal)) {
        if (now() - began >= (file ? Math.min(timeout, HASH_TIMEOUT) : timeout)) break;
        await sleep(RETRY, signal);
    }
    file ??= await lookUp(client, name, signal);
    if (fits(file.hash)) return fromBytes(await collect(download(client, file, signal)));
    const summary = `the file ${JSON.stringify(name)} has been replaced since its task got it`;
    throw new MeshError("conflict", summary, "add the task again with a new id");
}

/** Returns a task with all its payloads, however long they are. */
export async function loadWhole(
    client: Client,
    task: Wire["Task"],
    signal?: AbortSignal,
): Promise<Task> {
    const [body, result, checkpoint] = await Promise.all([
        load(client, task, "body", signal),
        load(client, task, "result", signal),
        load(client, task, "checkpoint", signal),
    ]);
    // A checkpoint keeps the form that it has in HTTP.
    if (checkpoint !== null) task = { ...task, checkpoint: encode(checkpoint) };
    return { ...task, body, result };
}
