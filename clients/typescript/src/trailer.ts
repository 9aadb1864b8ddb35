// Reads what a Python sender knows about a value that its JSON does not show (ADR 0140). That
// follows the JSON as whitespace, with a space for each bit 0 and a tab for each bit 1.

interface Trailer {
    /** For each kind of change: how often the value has it, and the first place, in words. */
    fragile?: Record<string, [count: number, place: string] | undefined>;
}

/** The changes that only an annotation in Python undoes. Keys become texts in JavaScript anyway. */
const CHANGES = {
    bytes: "has bytes, which would arrive as a text: let its sender encode them, as with base64",
    nan: "has NaN or infinity, which would arrive as null: let its sender replace it",
};

function trailerOf(json: string): Trailer {
    // The last bit of a closing brace is 1.
    if (!json.endsWith("\t")) return {};

    const whitespace = json.slice(json.trimEnd().length).replace(/^.*[\r\n]/s, "");
    const bits = whitespace.replaceAll(" ", "0").replaceAll("\t", "1");
    try {
        const text = Buffer.from(BigInt(`0b${bits}`).toString(16), "hex").toString();
        return { ...(JSON.parse(text) as object) };
    } catch {
        // It is ordinary whitespace.
        return {};
    }
}

/** Throws if the sender of `json` has marked a field that is not what it was. */
export function refuseChanged(json: string): void {
    const { fragile } = trailerOf(json);
    for (const [kind, change] of Object.entries(CHANGES)) {
        const place = fragile?.[kind]?.[1];
        if (place === undefined) continue;
        throw new SyntaxError(`${place} ${change}`);
    }
}
