// Converts between a program's values and the JSON of a node.

import { isUtf8 } from "node:buffer";
import { randomInt } from "node:crypto";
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

/** Refuses half of a surrogate pair, which UTF-8 would replace. `slice` can cut an emoji so. */
export function requireWellFormed<T>(data: T): T {
    if (typeof data === "string" && !data.isWellFormed()) {
        const where = `at position ${data.search(/\p{Cs}/u)}`;
        throw new TypeError(`the text has half of a character ${where}: call toWellFormed() on it`);
    }
    return data;
}

export function encode(data: Name): Wire["Data"] {
    const known = typeof data === "string" ? requireWellFormed(data) : fromBytes(asBytes(data));
    return typeof known === "string" ? known : { base64: known.toString("base64") };
}

export function decode(data: Wire["Data"]): Data {
    return typeof data === "string" ? data : Buffer.from(data.base64, "base64");
}

/** Percent-encodes a name. A proxy would remove the names `.` and `..` from a path. */
export function escape(name: Name): string {
    if (typeof name === "string" && /^[\w-]*$/.test(name)) return name;
    const hex = (it: string): string => `%${it.charCodeAt(0).toString(16).padStart(2, "0")}`;
    return asBytes(requireWellFormed(name))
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
