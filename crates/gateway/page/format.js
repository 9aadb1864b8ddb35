// Turns numbers, times and bytes into text.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
// The escape sequences for colours and for erasing a line, which only clutter a log.
// eslint-disable-next-line no-control-regex
const COLOURS = /\x1b\[[0-9;]*[mK]/g;

export const number = new Intl.NumberFormat("en").format;
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const sum = (counts) => Object.values(counts).reduce((a, b) => a + b, 0);
export const clip = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);
const WORDS = new Map([
    ["differs", "catching up"],
    ["silent", "offline"],
]);
export const words = (name) => WORDS.get(name) ?? name.replaceAll("_", " ");
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
export const address = (agent, node) => (agent ? `${agent}@${node}` : node);
export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);
export const date = (ms) => new Date(ms).toLocaleString("sv");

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
export const preview = (data, most) =>
    typeof data === "string" ? clip(plain(data), most) : "(not text)";
export const plain = (output) => output.replace(COLOURS, "").replace(/\r\n?/g, "\n");
export const lastLine = (text) => plain(text).trim().split("\n").at(-1);

export const isIndirect = ({ path }) => path === "relayed" || path === "tcp";
export const pathOf = ({ path, relay }) =>
    relay ? `relayed by ${relay}` : path === "tcp" ? "over TCP" : (path ?? "");
