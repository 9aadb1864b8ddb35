// Helpers for elements and text. Strings only become text nodes, because other nodes choose them.

export const $ = (id) => document.getElementById(id);

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat());
  return element;
}

export const html = (tag, attributes, ...children) =>
  build(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Unchanged nodes stay, so that a selection survives and a screen reader does not repeat it.
export function fill(id, ...children) {
  const shown = $(id);
  const next = build(shown.cloneNode(), {}, children);
  if (!next.isEqualNode(shown)) shown.replaceChildren(...next.childNodes);
}

// A paragraph in which text between backticks is shown as code.
export function prose(text) {
  const parts = text.split("`").map((part, i) => (i % 2 ? html("code", {}, part) : part));
  return html("p", {}, parts);
}

export function table(titles, rows, ifEmpty) {
  if (rows.length === 0) return prose(ifEmpty);
  const row = (tag, cells) => html("tr", {}, cells.map((cell) => html(tag, {}, cell)));
  const body = html("tbody", {}, rows.map((cells) => row("td", cells)));
  return html("table", {}, html("thead", {}, row("th", titles)), body);
}

export const words = (name) => (name === "differs" ? "catching up" : name.replace("_", " "));
export const badge = (state, text = words(state)) =>
  html("span", { class: `state ${state}` }, text);
export const number = new Intl.NumberFormat("en").format;
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const sum = (counts) => Object.values(counts).reduce((a, b) => a + b, 0);
export const clip = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);

export const isIndirect = ({ path }) => path === "relayed" || path === "tcp";
