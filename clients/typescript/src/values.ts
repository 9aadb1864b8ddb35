// Converts the arguments and results of functions to bytes with a media type, and back.

import { isAnyArrayBuffer, isTypedArray } from "node:util/types";
import { asBytes, serialize, type Data } from "./data.js";
import { parseExactly, stringifyExactly } from "./numbers.js";

const [TEXT, BYTES] = ["text/plain", "application/octet-stream"];
export const JSON_TYPE = "application/json";

/** Typed arrays, such as embeddings, become lists. A number that JSON lacks is refused. */
function withLists(value: unknown): unknown {
    if (typeof value === "number" && !Number.isFinite(value))
        throw new TypeError(`${value} has no JSON`);
    const isList = Array.isArray(value) || (isTypedArray(value) && !Buffer.isBuffer(value));
    if (isList) return Array.from(value as Iterable<unknown>, withLists);
    // The value itself may have a key `constructor`.
    if (!value || (Object.getPrototypeOf(value) as object | null)?.constructor !== Object)
        return value;
    return Object.fromEntries(Object.entries(value).map(([name, it]) => [name, withLists(it)]));
}

/** For a result, `body` is that of its task. */
export function encodeValue(value: unknown, body?: Data): { data: Data; type: string } {
    const isBytes =
        value instanceof Uint8Array || value instanceof DataView || isAnyArrayBuffer(value);
    if (typeof value === "string") return { data: value, type: TEXT };
    if (isBytes) return { data: serialize(value), type: BYTES };
    const data = stringifyExactly(withLists(value ?? null), typeof body === "string" ? body : "");
    return { data, type: JSON_TYPE };
}

export function decodeValue(data: Data, type: string | null | undefined): unknown {
    if (type === JSON_TYPE) return parseExactly(data.toString());
    return type === BYTES ? asBytes(data) : data;
}
