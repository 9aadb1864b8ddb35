// Refuses mistyped options, which JavaScript would ignore.

import type { Abortable } from "./time.js";

const PRECONDITIONS = ["ifVersion", "ifAbsent"];

/** Throws unless `options` is an object that has only these names. */
export function requireOptions(options: unknown, names: readonly string[]): void {
    const isObject = typeof options === "object" && options !== null;
    if (!isObject || Array.isArray(options) || options instanceof AbortSignal) {
        const usual = names.filter((name) => !PRECONDITIONS.includes(name));
        const rest = names.filter((name) => PRECONDITIONS.includes(name));
        const more = rest.length > 0 ? `, perhaps with the precondition ${rest.join(" or ")}` : "";
        throw new TypeError(`the options must be an object: { ${usual.join(", ")} }${more}`);
    }
    const unknown = Object.keys(options).find((name) => !names.includes(name));
    if (unknown !== undefined)
        throw new TypeError(`there is no option ${unknown}, only ${names.join(", ")}`);
}

/** Returns the options of a call, which may have these names and `signal`. */
export function checkOptions<T extends Abortable>(options: T, ...names: (keyof T & string)[]): T {
    requireOptions(options, [...names, "signal"]);
    return options;
}
