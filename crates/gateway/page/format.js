// Turns numbers, times and bytes into text.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
// The escape sequences for colours and for erasing a line, which only clutter a log.
// eslint-disable-next-line no-control-regex
const COLOURS = /\x1b\[[0-9;]*[mK]/g;

export const number = new Intl.NumberFormat("en").format;
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const sum = (counts) => Object.values(counts).reduce((a, b) => a + b, 0);
const WORDS = new Map([
    ["differs", "catching up"],
    ["silent", "offline"],
]);
export const words = (name) => WORDS.get(name) ?? name.replaceAll("_", " ");
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
export const address = (agent, node) => (agent ? `${agent}@${node}` : node);
export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);
export const date = (ms) => new Date(ms).toLocaleString("sv");

// The JSON has `held` for a task that is running. A claim is held in both.
export const taskState = (state) => (state === "held" ? "running" : state);

const GRAPHEMES = new Intl.Segmenter();

// Never cuts inside an emoji, or between a letter and its accent.
export function clip(text, most) {
    if (text.length <= most) return text;
    const { index } = GRAPHEMES.segment(text.slice(0, most + 1)).containing(most - 1);
    return `${text.slice(0, index)}…`;
}

// Shows the white space at both ends, where it is invisible, although programs compare it.
export function exact(text) {
    const marks = (spaces) => spaces.replaceAll("\n", "↵").replace(/\s/g, "␣");
    const start = text.length - text.trimStart().length;
    const end = start + text.trim().length;
    return marks(text.slice(0, start)) + plain(text.slice(start, end)) + marks(text.slice(end));
}

export function shellWord(text) {
    if (/^[\w./:@+-]+$/.test(text)) return text;
    return `'${text.replaceAll("'", "'\\''")}'`;
}

export function some(names, most) {
    const rest = names.length > most ? ` and ${names.length - most} more` : "";
    return names.slice(0, most).join(", ") + rest;
}

export function duration(ms) {
    if (ms < 1000) return `${Math.round(ms)} ms`;
    const s = Math.round(ms / 1000);
    const both = (large, unit, small, smallUnit) =>
        `${Math.floor(large)} ${unit}${small >= 1 ? ` ${Math.floor(small)} ${smallUnit}` : ""}`;
    if (s < 60) return `${s} s`;
    if (s < 3600) return both(s / 60, "min", s % 60, "s");
    if (s < 86_400) return both(s / 3600, "h", (s % 3600) / 60, "min");
    return both(s / 86_400, "d", (s % 86_400) / 3600, "h");
}

export function size(bytes) {
    const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), UNITS.length - 1);
    return `${power ? (bytes / 1024 ** power).toFixed(1) : bytes} ${UNITS[power]}`;
}

// In JSON, bytes are a string if they are UTF-8, and otherwise base64.
export const bytesOf = (data) =>
    typeof data === "string"
        ? new TextEncoder().encode(data)
        : Uint8Array.from(atob(data.base64), (character) => character.charCodeAt(0));

export const decode = (bytes) => new TextDecoder().decode(bytes);

// Decodes a part of a longer text, without the characters that its ends have cut.
export function decodePart(bytes) {
    const isContinuation = (byte) => (byte & 0xc0) === 0x80;
    let start = 0;
    while (start < 3 && isContinuation(bytes[start])) start += 1;
    return new TextDecoder().decode(bytes.subarray(start), { stream: true });
}

export function join(a, b) {
    const both = new Uint8Array(a.length + b.length);
    both.set(a);
    both.set(b, a.length);
    return both;
}

export const preview = (data, most) =>
    typeof data === "string" ? clip(plain(data), most) : "(not text)";
export const plain = (output) => output.replace(COLOURS, "").replace(/\r\n?/g, "\n");

const AFTER_MAIN_LINE = /^([ \t}]|note: |Node\.js v|stack backtrace:)/;

// The line of an error that says what went wrong, and by which the node groups failures: the last
// one that is neither a stack frame nor the closing remark of a runtime.
export function mainLine(error) {
    const lines = plain(error)
        .split("\n")
        .filter((line) => line.trim());
    const main = lines.findLast((line) => !AFTER_MAIN_LINE.test(line)) ?? lines.at(-1) ?? "";
    return main.trim();
}

export const isIndirect = ({ path }) => path === "relayed" || path === "tcp";
export const pathOf = ({ path, relay }) =>
    relay ? `relayed by ${relay}` : path === "tcp" ? "over TCP" : (path ?? "");
