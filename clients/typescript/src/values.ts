// Converts the arguments and results of functions to bytes with a media type, and back.

import { asBytes, serialize, type Data } from "./data.js";

const [TEXT, BYTES, JSON_TYPE] = ["text/plain", "application/octet-stream", "application/json"];

export function encodeValue(value: unknown): { data: Data; type: string } {
    const data = serialize(value ?? null);
    if (typeof value === "string") return { data, type: TEXT };
    return { data, type: typeof data === "string" ? JSON_TYPE : BYTES };
}

export function decodeValue(data: Data, type: string | null | undefined): unknown {
    if (type === JSON_TYPE) return JSON.parse(data.toString());
    return type === BYTES ? asBytes(data) : data;
}
