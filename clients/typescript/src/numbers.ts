// Reads and writes JSON so that no integer beyond 2^53 is rounded (ADR 0140).
//
// JavaScript prints 2^60 as 1152921504606847000, and release 0.1.3 sends that. So such digits stand
// for the nearest number, unless whitespace after the JSON says that every digit counts.

type Reviver = (key: string, value: unknown, context: { source?: string }) => unknown;

/** `JSON` with access to the source text. The TypeScript of ESLint lacks these declarations. */
const SourceJson = JSON as unknown as {
    parse(text: string, reviver: Reviver): unknown;
    rawJSON(text: string): unknown;
};

/** A quick test, which also matches in strings. */
const MAY_BE_LONG = /(?<![\d.])\d{16}/;
const TOKEN = /\\.|"|-?\d[\d.eE+-]*|NaN|-?Infinity/g;

function* numbersIn(json: string): Generator<string> {
    let isInString = false;
    for (const [text] of json.matchAll(TOKEN)) {
        if (text === '"') isInString = !isInString;
        else if (!isInString) yield text;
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
    const isEveryDigitExact = hasExactDigits(json);
    return SourceJson.parse(json, (_, value, { source = "" }) => {
        return needsBigint(source, isEveryDigitExact) ? BigInt(source) : value;
    });
}

/** Like `JSON.parse`, but an integer that a number would change becomes a bigint. */
export function parseExactly(json: string): unknown {
    try {
        return MAY_BE_LONG.test(json) ? parseWithBigints(json) : JSON.parse(json);
    } catch (cause) {
        for (const text of numbersIn(json)) {
            if (!/NaN|Infinity/.test(text)) continue;
            const help = "let its sender replace it, as with null";
            throw new SyntaxError(`the value has ${text}, which JSON lacks: ${help}`, { cause });
        }
        throw cause;
    }
}

/** The text for a number beyond 2^53. `received` has the numbers that an older client has sent. */
function textOfLong(value: number, received: Set<string>): string {
    const text = String(value);
    const digits = String(BigInt(value));
    if (digits === text || received.has(text)) return text;
    return received.has(digits) ? digits : value.toExponential();
}

/**
 * Writes the integers beyond 2^53 of one value. A number whose digits would be those of another
 * integer gets an exponent, unless a result repeats it from the `body` of an older client.
 */
export class LongNumbers {
    /** What has to follow the JSON. */
    trailer = "";
    #received: Set<string> | undefined;

    constructor(private readonly body: string) {}

    /** Returns what `JSON.stringify` has to write in the place of `value`. */
    write(value: unknown): unknown {
        if (typeof value === "bigint") {
            this.trailer = "\n";
            return SourceJson.rawJSON(String(value));
        }
        if (typeof value === "number" && Math.abs(value) > 2 ** 53 && Math.abs(value) < 1e21) {
            this.#received ??= new Set(hasExactDigits(this.body) ? [] : numbersIn(this.body));
            return SourceJson.rawJSON(textOfLong(value, this.#received));
        }
        return value;
    }
}

/** What release 0.1.3 writes in the place of this JSON. It has refused bigints. */
export function formerJson(json: string): string {
    if (!json.includes("e+") || hasExactDigits(json)) return json;
    return JSON.stringify(JSON.parse(json));
}
