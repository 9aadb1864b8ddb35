// The JSON of arguments and results, in which no integer beyond 2^53 is rounded (ADR 0140).
//
// JavaScript prints 2^60 as 1152921504606847000, and release 0.1.3 sends that. So such digits stand
// for the nearest number, unless whitespace after the JSON says that every digit counts.

import { randomUUID } from "node:crypto";
import { refuseLossy } from "./data.js";

/** A quick test, which also matches in strings. */
const MAY_BE_LONG = /(?<![\d.])\d{16}/;
const TOKEN = /\\.|"|-?\d[\d.eE+-]*|NaN|-?Infinity/g;
/** Begins a string that stands for a number. Node.js 20 has no access to the text of a number. */
const PLACEHOLDER = randomUUID();
const PLACEHOLDERS = new RegExp(`"${PLACEHOLDER}([^"]*)"`, "g");

function* numbersIn(json: string): Generator<{ text: string; at: number }> {
    let isInString = false;
    for (const { 0: text, index: at } of json.matchAll(TOKEN)) {
        if (text === '"') isInString = !isInString;
        else if (!isInString) yield { text, at };
    }
}

/** Python's trailer ends with a tab. */
function hasExactDigits(json: string): boolean {
    return json.endsWith("\n") || json.endsWith("\t");
}

function needsBigint(text: string, isEveryDigitExact: boolean): boolean {
    if (!/^-?\d{16,}$/.test(text)) return false;
    const number = Number(text);
    const isExact = Number.isFinite(number) && BigInt(number) === BigInt(text);
    const printsAlike = String(number) === text;
    // From here on, a number is written with an exponent.
    if (isEveryDigitExact || Math.abs(number) >= 1e21) return !(isExact && printsAlike);
    return !isExact && !printsAlike;
}

function parseWithBigints(json: string): unknown {
    let marked = "";
    let end = 0;
    for (const { text, at } of numbersIn(json)) {
        if (!needsBigint(text, hasExactDigits(json))) continue;
        marked += `${json.slice(end, at)}"${PLACEHOLDER}${text}"`;
        end = at + text.length;
    }

    return JSON.parse(marked + json.slice(end), (_, value: unknown) => {
        if (typeof value !== "string" || !value.startsWith(PLACEHOLDER)) return value;
        return BigInt(value.slice(PLACEHOLDER.length));
    });
}

/** Like `JSON.parse`, but an integer that a number would change becomes a bigint. */
export function parseExactly(json: string): unknown {
    try {
        return MAY_BE_LONG.test(json) ? parseWithBigints(json) : JSON.parse(json);
    } catch (cause) {
        for (const { text } of numbersIn(json)) {
            if (!/NaN|Infinity/.test(text)) continue;
            const help = "let its sender replace it, as with null";
            throw new SyntaxError(`the value has ${text}, which JSON lacks: ${help}`, { cause });
        }
        throw cause;
    }
}

function markLong(key: string, value: unknown): unknown {
    if (typeof value === "bigint") return `${PLACEHOLDER}n${value}`;
    if (typeof value === "number" && Math.abs(value) > 2 ** 53 && Math.abs(value) < 1e21)
        return `${PLACEHOLDER}${value}`;
    return refuseLossy(key, value);
}

/**
 * Like `JSON.stringify`, but it takes bigints. A number whose digits would be those of another
 * integer gets an exponent, unless a result repeats it from the `body` of an older client.
 */
export function stringifyExactly(value: unknown, body = ""): string {
    const marked = JSON.stringify(value, markLong) as string | undefined;
    if (marked === undefined) throw new TypeError(`${typeof value} cannot be stored`);
    if (!marked.includes(PLACEHOLDER)) return marked;

    const hasBigint = marked.includes(`${PLACEHOLDER}n`);
    const received = new Set(Array.from(numbersIn(body), (it) => it.text));
    const json = marked.replace(PLACEHOLDERS, (_, text: string) => {
        if (text.startsWith("n")) return text.slice(1);
        const digits = String(BigInt(Number(text)));
        if (digits === text) return text;
        if (!hasExactDigits(body)) {
            if (received.has(text)) return text;
            if (received.has(digits)) return digits;
        }
        return Number(text).toExponential();
    });
    return hasBigint ? `${json}\n` : json;
}

/** What release 0.1.3 writes in the place of `stringifyExactly`. It has refused bigints. */
export function formerJson(json: string): string {
    if (!json.includes("e+") || hasExactDigits(json)) return json;
    return JSON.stringify(JSON.parse(json));
}
