// Reads files, and the bodies and results that are stored as files. A file is `{ name, hash }`.

import { encode, request, use } from "./api.js";
import { html } from "./dom.js";
import { decode, decodePart, join, plain, preview, shellWord, size } from "./format.js";
import { block, prose } from "./widgets.js";

// How much of a file or an output is shown. The head and the diff of a branch fit.
export const MAX_BYTES = 128 << 10;
const PREVIEW_BYTES = 1024;
export const PREVIEW_LENGTH = 160;
// A browser opens six connections to a node, and slow files must leave some for the other requests.
const MAX_READS = 2;
const RETRY_MS = 10_000;

let reads = 0;
const waitingReads = [];

async function beginRead() {
    if (reads < MAX_READS) reads += 1;
    else await new Promise((resolve) => waitingReads.push(resolve));
}

function endRead() {
    const next = waitingReads.shift();
    if (next) next();
    else reads -= 1;
}

// Passes the bytes to `take` in parts, as long as that returns true. Returns the size of the file.
// With the hash, the node refuses a file that was replaced.
export async function readFile(scope, { name, hash }, signal, take) {
    await beginRead();
    try {
        signal?.throwIfAborted();
        const options = signal && { signal };
        const response = await request(`files/${encode(name)}`, { scope, hash }, options);
        const reader = response.body.getReader();
        while (true) {
            const { value, done } = await reader.read();
            if (done || !take(value)) break;
        }

        await reader.cancel();
        return Number(response.headers.get("Content-Length"));
    } finally {
        endRead();
    }
}

// Returns up to `most` bytes, and the size of the file as `length`.
export async function readStart(scope, file, most, signal) {
    let bytes = new Uint8Array();
    const length = await readFile(scope, file, signal, (part) => {
        bytes = join(bytes, part.subarray(0, most - bytes.length));
        return bytes.length < most;
    });
    return { bytes, length };
}

export function useStart(scope, file, most) {
    const key = JSON.stringify(["file", scope, file, most]);
    const load = (_, signal) => readStart(scope, file, most, signal);
    return use(key, load, { version: true, unchanged: Infinity, every: RETRY_MS });
}

// The beginning of a file, for a row of a table.
export function useFilePreview(scope, file) {
    const { data, error } = useStart(scope, file, PREVIEW_BYTES);
    if (error) return `(cannot be read: ${error.message})`;
    if (!data) return "…";

    const text = decodePart(data.bytes);
    if (/[\0\ufffd]/.test(text)) return `(${size(data.length)} that are not text)`;
    return preview(text, PREVIEW_LENGTH);
}

function fileCommand(scope, { name }) {
    const words = ["knhk-mesh file get"];
    if (scope === "region") words.push("--scope region");
    if (name.startsWith("-")) words.push("--");
    words.push(shellWord(name), "PATH");
    return html("code", {}, words.join(" "));
}

// Says how to get the whole file.
export const savingHint = (scope, file) => [fileCommand(scope, file), " saves all of it."];

// Shows a content, or the start of it that `readStart` has returned.
export function payload(label, { bytes, length }, hint) {
    if (bytes.length === 0) return prose("Empty.", "empty");
    if (bytes.includes(0)) {
        return html("p", { class: "empty" }, `${size(length)} that are not text. `, hint);
    }

    const isCut = length > bytes.length;
    const text = isCut ? decodePart(bytes) : decode(bytes);
    const amount = `The first ${size(bytes.length)} of ${size(length)}. `;
    return html(
        "div",
        { class: "content" },
        block(label, plain(text)),
        isCut && html("p", { class: "quiet" }, amount, hint),
    );
}
