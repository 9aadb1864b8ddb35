// The elements that all views share.

import { html } from "./dom.js";
import { sentence, taskState, words } from "./format.js";

export const quiet = (...text) => html("span", { class: "quiet" }, text);
export const bold = (text) => html("b", {}, text);
export const mono = (text) => html("span", { class: "mono" }, text);
export const link = (href, ...text) => html("a", { href }, text);
export const badge = (state, text = words(state)) =>
    html("span", { class: `state ${state}` }, text);
export const taskBadge = (state) => badge(state, taskState(state));
export const button = (text, onclick, kind) =>
    html("button", { type: "button", class: kind, onclick, "data-key": text }, text);

// A paragraph in which text between backticks is shown as code.
export function prose(text, kind) {
    const parts = text.split("`").map((part, i) => (i % 2 ? html("code", {}, part) : part));
    return html("p", { class: kind }, parts);
}

export const heading = (parents, title, ...rest) =>
    html(
        "div",
        { class: "heading" },
        parents.length > 0 &&
            html(
                "nav",
                { "aria-label": "Breadcrumb" },
                parents.map((parent) => [parent, " / "]),
            ),
        html("h1", { tabindex: -1 }, title),
        rest,
    );

export const actions = (...buttons) => html("div", { class: "actions" }, buttons);

export const card = (id, title, extra, ...content) =>
    html(
        "section",
        { id, class: "card" },
        html("div", { class: "title" }, html("h2", {}, title), extra),
        content,
    );

// The first cell of a row is its key, unless the row is `{ key, cells }`. On a phone, each cell
// shows the title of its column.
export function table(titles, rows, ifEmpty) {
    if (rows.length === 0) return prose(ifEmpty, "empty");
    const row = (cells) =>
        html(
            "tr",
            { "data-key": cells.key ?? (cells.cells ?? cells)[0].textContent },
            (cells.cells ?? cells).map((cell, i) => html("td", { "data-title": titles[i] }, cell)),
        );
    const head = html(
        "tr",
        {},
        titles.map((title) => html("th", {}, title)),
    );
    return html("table", {}, html("thead", {}, head), html("tbody", {}, rows.map(row)));
}

// Names with their values. Those without a value are left out.
export function facts(all, kind = "facts") {
    const known = Object.entries(all).filter(([, value]) => value || value === 0);
    const fact = ([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value));
    return html("dl", { class: kind }, known.map(fact));
}

// Preformatted text that scrolls. With `end`, it stays at its last line.
export const block = (label, content, kind = "") =>
    html(
        "div",
        { class: `block ${kind}`, tabindex: 0, role: "group", "aria-label": label },
        html("pre", {}, content),
    );

export function select(id, label, options, value, choose) {
    const option = ([name, text]) =>
        html("option", { value: name, selected: name === value }, text);
    const onchange = ({ target }) => choose(target.value);
    return html(
        "select",
        { id, "aria-label": label, onchange },
        Object.entries(options).map(option),
    );
}

export const searchBox = (id, label, value, change) =>
    html("input", {
        id,
        value,
        type: "search",
        placeholder: label,
        "aria-label": label,
        maxlength: 200,
        autocomplete: "off",
        spellcheck: "false",
        oninput: ({ target }) => change(target.value),
    });

// Shows what has been loaded, or why that is not there.
export function loaded({ data, error }, show) {
    if (error) return prose(sentence(error.message), "empty");
    return data === undefined ? prose("Loading…", "empty") : show(data);
}
