// Converts a program's values to bytes with a media type, and back.

import { isUtf8 } from "node:buffer";
import { isAnyArrayBuffer } from "node:util/types";
import { asBytes, requireWellFormed, type Data } from "./data.js";
import { stringify } from "./json.js";
import { parseExactly } from "./numbers.js";
import { refuseChanged } from "./trailer.js";

const [TEXT, BYTES] = ["text/plain", "application/octet-stream"];
export const JSON_TYPE = "application/json";

/** For a result, `body` is that of its task. */
export function encodeValue(value: unknown, body?: Data): { data: Data; type: string } {
    if (typeof value === "string") return { data: requireWellFormed(value), type: TEXT };
    if (isAnyArrayBuffer(value)) return { data: Buffer.from(value), type: BYTES };
    if (value instanceof Uint8Array || value instanceof DataView)
        return { data: asBytes(value), type: BYTES };
    return { data: stringify(value, typeof body === "string" ? body : ""), type: JSON_TYPE };
}

/** For a place that stores no media type. There, each typed array stands for its bytes. */
export function serialize(value: unknown): Data {
    return ArrayBuffer.isView(value) ? asBytes(value) : encodeValue(value).data;
}

export function decodeValue(data: Data, type: string | null | undefined): unknown {
    if (type === BYTES) return asBytes(data);
    if (type !== JSON_TYPE) return data;

    if (typeof data !== "string" && !isUtf8(data)) throw new SyntaxError("it is not UTF-8");
    const json = data.toString();
    refuseChanged(json);
    return parseExactly(json);
}
