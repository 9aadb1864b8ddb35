// Converts the arguments and results of functions to bytes with a media type, and back.

import { isAnyArrayBuffer, isTypedArray } from "node:util/types";
import { asBytes, serialize, type Data } from "./data.js";

const [TEXT, BYTES, JSON_TYPE] = ["text/plain", "application/octet-stream", "application/json"];

/** Typed arrays, such as embeddings, become lists. A number that JSON lacks is refused. */
function withLists(value: unknown): unknown {
    if (typeof value === "number" && !Number.isFinite(value))
        throw new TypeError(`${value} has no JSON`);
    const isList = Array.isArray(value) || (isTypedArray(value) && !Buffer.isBuffer(value));
    if (isList) return Array.from(value as Iterable<unknown>, withLists);
    if (value?.constructor !== Object) return value;
    return Object.fromEntries(Object.entries(value).map(([name, it]) => [name, withLists(it)]));
}

export function encodeValue(value: unknown): { data: Data; type: string } {
    const isBytes =
        value instanceof Uint8Array || value instanceof DataView || isAnyArrayBuffer(value);
    const data = serialize(typeof value === "string" || isBytes ? value : withLists(value ?? null));
    if (typeof value === "string") return { data, type: TEXT };
    return { data, type: typeof data === "string" ? JSON_TYPE : BYTES };
}

export function decodeValue(data: Data, type: string | null | undefined): unknown {
    if (type === JSON_TYPE) return JSON.parse(data.toString());
    return type === BYTES ? asBytes(data) : data;
}
