// The keys and the files of a scope.

import { clip, count, fill, html, number, table } from "./dom.js";

// Limit on the rows of each list. One extra is fetched, to learn whether there are more.
export const MOST_ROWS = 50;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

const quiet = (text) => html("span", { class: "quiet" }, text);
const text = (data) => (typeof data === "string" ? clip(data, 80) : "(not text)");
const time = (ms) => new Date(ms).toLocaleString("sv", { dateStyle: "short", timeStyle: "short" });

function author({ agent, author, author_name }) {
  const node = author_name ?? author?.slice(0, 8) ?? "";
  return agent ? `${agent}@${node}` : node;
}

function value({ value }) {
  if (typeof value === "number") return number(value);
  if (!Array.isArray(value)) return text(value);
  return clip(value.slice(0, 40).map(text).join(", "), 80);
}

function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), UNITS.length - 1);
  return `${power ? (bytes / 1024 ** power).toFixed(1) : bytes} ${UNITS[power]}`;
}

function show(id, noun, all, prefix, titles, row, ifEmpty) {
  const amount = all.length > MOST_ROWS ? `the first ${MOST_ROWS}` : count(all.length, noun);
  fill(`${id}-count`, all.length ? amount : []);
  const none = prefix ? `No ${noun} begins like this.` : ifEmpty;
  fill(id, table(titles, all.slice(0, MOST_ROWS).map(row), none));
}

export function showKeys(keys, prefix) {
  const row = (key) => [
    html("b", {}, text(key.key)),
    value(key),
    quiet(key.type === "lww" ? "value" : key.type),
    author(key),
    quiet(key.at_ms ? time(key.at_ms) : ""),
  ];
  const titles = ["Key", "Value", "Type", "Author", "Written"];
  show("keys", "key", keys, prefix, titles, row, "No keys. `knhk-mesh set KEY VALUE` sets one.");
}

export function showFiles(files, prefix) {
  const row = (file) => [
    html("b", {}, text(file.name)),
    size(file.size),
    clip(file.holders.join(", "), 80) || "none",
    author(file),
    quiet(time(file.at_ms)),
    quiet(file.expires_ms ? time(file.expires_ms) : "never"),
  ];
  const titles = ["Name", "Size", "Copies", "Author", "Written", "Expires"];
  const ifEmpty = "No files. `knhk-mesh file put NAME PATH` stores one.";
  show("files", "file", files, prefix, titles, row, ifEmpty);
}
