// Writes the JSON of all values, and refuses one that would arrive changed (ADR 0140).

import { isTypedArray } from "node:util/types";
import { LongNumbers } from "./numbers.js";

/** `value` is what `JSON.stringify` has made of `original` with its `toJSON`. */
function whyNotJson(value: unknown, original: unknown, isInList: boolean): string | undefined {
    if (typeof value === "number" && !Number.isFinite(value))
        return `is ${value}, which JSON lacks: write null or a text in its place`;
    if (typeof value === "function" || typeof value === "symbol")
        return `is a ${typeof value}, which JSON lacks: leave it out`;
    // A field that is left out reads as undefined again, but an item of a list would be null.
    if (value === undefined && isInList) return "is undefined, which JSON lacks: write null";
    if (value === null && original instanceof Date) return "is an invalid date: write null";
    if (Buffer.isBuffer(original))
        return "is a Buffer, and JSON has no bytes: convert it, as with toString('base64')";

    if (typeof value !== "object" || value === null || hasDataInFields(value)) return undefined;
    const remedy = "then" in value ? "await it" : "convert it to plain data";
    return `is ${kindOf(value)}, whose content JSON would lose: ${remedy}`;
}

/** Whether JSON has a form for the content of `value`, unlike for that of a `Map` or a `Response`. */
function hasDataInFields(value: object): boolean {
    if (Array.isArray(value) || isTypedArray(value) || value instanceof Error) return true;
    // Built-in classes have a tag of their own. The streams of Node.js do not.
    if (tagOf(value) !== "Object" || Symbol.asyncIterator in value) return false;

    // The `Object.prototype` of another realm, as under Jest, is not ours.
    const prototype = Object.getPrototypeOf(value) as object | null;
    const isPlain = prototype === null || Object.getPrototypeOf(prototype) === null;
    return isPlain || Object.keys(value).length > 0;
}

function tagOf(value: object): string {
    return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

function kindOf(value: object): string {
    const tag = tagOf(value);
    return `an instance of ${(tag === "Object" && value.constructor?.name) || tag}`;
}

/** Follows `JSON.stringify` through a value, so that an error can name the field. */
class Position {
    readonly #holders: object[] = [];
    readonly #keys: string[] = [];

    moveTo(holder: object, key: string): void {
        // The walk is depth first, so the holders after this one are complete.
        let depth = this.#holders.lastIndexOf(holder);
        if (depth < 0) depth = this.#holders.length;
        this.#holders.length = this.#keys.length = depth;
        this.#holders.push(holder);
        this.#keys.push(key);
    }

    get isAtRoot(): boolean {
        return this.#keys.length === 1;
    }

    toString(): string {
        let path = "";
        for (const [depth, key] of this.#keys.entries()) {
            // The first holder is only a wrapper around the value.
            if (depth > 0) path += Array.isArray(this.#holders[depth]) ? `[${key}]` : `.${key}`;
        }
        return this.isAtRoot ? "the value" : `the field ${path.replace(/^\./, "")}`;
    }
}

/**
 * Like `JSON.stringify`, but nothing is lost: it writes bigints, typed arrays and errors, and throws
 * a `TypeError` for what JSON cannot hold. For a result, `body` is that of its task.
 */
export function stringify(root: unknown, body = ""): string {
    if (root instanceof Error)
        throw new TypeError("the value is an error: throw it, or put it into a field", {
            cause: root,
        });

    const [position, numbers] = [new Position(), new LongNumbers(body)];
    // One object for each error lets `JSON.stringify` notice a cycle through it.
    const errors = new Map<Error, object>();

    function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
        position.moveTo(this, key);
        const why = whyNotJson(value, this[key], position.isAtRoot || Array.isArray(this));
        if (why) throw new TypeError(`${position.toString()} ${why}`);

        if (isTypedArray(value)) return Array.from<unknown>(value);
        if (!(value instanceof Error)) return numbers.write(value);
        if (!errors.has(value))
            errors.set(value, { ...value, name: value.name, message: value.message });
        return errors.get(value);
    }

    return JSON.stringify(root, replace) + numbers.trailer;
}
