// Converts between a program's values and the JSON of a node.

import { isUtf8 } from "node:buffer";
import { randomInt } from "node:crypto";
import { isAnyArrayBuffer } from "node:util/types";
import { refuseLossy, stringifyExactly } from "./numbers.js";
import type { components } from "./schema.js";

/** The answers of a node, as its OpenAPI document describes them. */
export type Wire = components["schemas"];

/** A text, or bytes if they are not UTF-8. */
export type Data = string | Buffer;
/** A key or a member of a set. */
export type Name = string | Uint8Array;
/** Texts and bytes are stored as they are, and anything else as the text of its JSON. */
export type Input = string | Uint8Array | number | bigint | boolean | object | null;

/** Returns the bytes that were stored, also if they came back as a text. */
export function asBytes(data: unknown): Buffer {
    if (typeof data === "string") return Buffer.from(data);
    if (ArrayBuffer.isView(data)) return Buffer.from(data.buffer, data.byteOffset, data.byteLength);
    throw new TypeError("only a text or bytes are a single value, and have bytes");
}

export function fromBytes(bytes: Buffer): Data {
    return isUtf8(bytes) ? bytes.toString() : bytes;
}

let hasWarnedOfNull = false;

/** Refusing such a number would break programs, and lose a result because of one field. */
function warnOfNull(key: string, value: number): void {
    if (hasWarnedOfNull) return;
    hasWarnedOfNull = true;
    const where = key ? ` in the field ${JSON.stringify(key)}` : "";
    const text = `${value}${where} is stored as null, because JSON lacks it; this warns only once`;
    process.emitWarning(text, "MeshWarning");
}

export function serialize(value: unknown): Data {
    if (typeof value === "string") return value;
    if (ArrayBuffer.isView(value)) return asBytes(value);
    if (isAnyArrayBuffer(value)) return Buffer.from(value);

    let hasBigint = false;
    const text = JSON.stringify(value, (key, item: unknown) => {
        if (typeof item === "number" && !Number.isFinite(item)) warnOfNull(key, item);
        if (typeof item !== "bigint") return refuseLossy(key, item);
        hasBigint = true;
        return null;
    }) as string | undefined;
    if (text === undefined) throw new TypeError(`${typeof value} cannot be stored`);

    // The bytes of other values must not change, because a stored task's id may be reused.
    return hasBigint ? stringifyExactly(value) : text;
}

export function encode(data: Name): Wire["Data"] {
    // This also replaces half of a surrogate pair, which a node refuses in JSON.
    const known =
        typeof data === "string" && !/\p{Cs}/u.test(data) ? data : fromBytes(asBytes(data));
    return typeof known === "string" ? known : { base64: known.toString("base64") };
}

export function decode(data: Wire["Data"]): Data {
    return typeof data === "string" ? data : Buffer.from(data.base64, "base64");
}

/** Percent-encodes a name. A proxy would remove the names `.` and `..` from a path. */
export function escape(name: Name): string {
    if (typeof name === "string" && /^[\w-]*$/.test(name)) return name;
    const hex = (it: string): string => `%${it.charCodeAt(0).toString(16).padStart(2, "0")}`;
    return asBytes(name)
        .toString("latin1")
        .replace(/[^\w-]/g, hex);
}

// In a JSON string, a quotation mark has a backslash before it, so this matches only fields.
const LONG_INTEGER = /([{,]"(?:fence|revoked_fence|value|count)":)(-?\d{16,})(?=[,}])/g;

/** Like `JSON.parse`, but a fence or a counter beyond 2^53 becomes a bigint, and is not rounded. */
export function parseJson<T>(text: string): T {
    if (text.search(LONG_INTEGER) < 0) return JSON.parse(text) as T;
    const marked = text.replace(LONG_INTEGER, (whole, field: string, digits: string) =>
        Number.isSafeInteger(Number(digits)) ? whole : `${field}{"$bigint":"${digits}"}`,
    );
    if (marked.length === text.length) return JSON.parse(text) as T;
    return JSON.parse(marked, (_, value: { $bigint?: string } | null) =>
        value?.$bigint ? BigInt(value.$bigint) : value,
    ) as T;
}

/** Like `JSON.stringify`, but the fields of `body` may be bigints. */
export function toJson(body: object): string {
    if (!Object.values(body).some((it) => typeof it === "bigint")) return JSON.stringify(body);
    const fields = Object.entries(body).filter(([, value]) => value !== undefined);
    const show = (it: unknown): string => (typeof it === "bigint" ? `${it}` : JSON.stringify(it));
    return `{${fields.map(([name, value]) => `"${name}":${show(value)}`).join(",")}}`;
}

/** A random number from 1 to 2^53 - 1. */
export function nonce(): number {
    return randomInt(2 ** 21) * 2 ** 32 + randomInt(1, 2 ** 32);
}

/** A text is iterable too, and would be taken apart. */
export function requireList(name: string, value: unknown): void {
    if (typeof value === "string" || ArrayBuffer.isView(value)) {
        throw new TypeError(`${name} must be a list: put a single one into [ ]`);
    }
}
