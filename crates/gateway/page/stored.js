// The keys and the files of a scope.

import { expandable, openDialog } from "./actions.js";
import { request, use } from "./api.js";
import { fill, html } from "./dom.js";
import { address, count, date, exact, number, sentence, size, some } from "./format.js";
import { MAX_BYTES, payload, readStart, savingHint } from "./payloads.js";
import { changedHref, replaceQuery, withQuery } from "./route.js";
import {
    actions,
    bold,
    button,
    card,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    searchBox,
    select,
    table,
} from "./widgets.js";

const PAGE_SIZE = 50;
const MAX_VALUE_LENGTH = 160;
const NUMBER_TYPES = ["counter", "max", "min"];

const text = (data) => (typeof data === "string" ? data : `(base64) ${data.base64}`);
const author = ({ agent, author: id, author_name }) =>
    address(agent, author_name ?? id?.slice(0, 8) ?? "");

// Keeps the digits of a value, because a JavaScript number is exact only up to 2^53.
const withDigits = (name, value, context) =>
    name === "value" && typeof value === "number" ? context.source : value;

// `next` is the `after` of the next page, if there is one.
async function readPage(path, query) {
    const response = await request(path, query);
    const next = /[?&]after=([^>]*)>/.exec(response.headers.get("Link") ?? "")?.[0].slice(1, -1);
    return {
        items: JSON.parse(await response.text(), withDigits),
        next: new URLSearchParams(next).get("after"),
    };
}

function valueOf({ key, type, value }) {
    if (NUMBER_TYPES.includes(type)) return mono(number(BigInt(value)));
    const whole = Array.isArray(value) ? value.map(text).join("\n") : text(value);
    return expandable(text(key), whole, MAX_VALUE_LENGTH);
}

async function openFile(scope, { name, hash }) {
    const content = html("div", { id: "file" }, prose("Loading…", "empty"));
    openDialog(name, [content, html("p", {}, savingHint(scope, { name }))]);

    let shown;
    try {
        shown = payload("Content", await readStart(scope, { name, hash }, MAX_BYTES));
    } catch (error) {
        shown = prose(sentence(error.message), "empty");
    }
    // Another dialog may have been opened meanwhile.
    if (content.isConnected) fill("file", shown);
}

const KEYS = {
    path: "keys",
    title: "Keys",
    noun: "key",
    titles: ["Key", "Value", "Type", "Author", "Written"],
    row: (key) => [
        bold(exact(text(key.key))),
        valueOf(key),
        quiet(key.type === "lww" ? "value" : key.type),
        author(key),
        key.at_ms ? quiet(date(key.at_ms)) : null,
    ],
    ifEmpty: "No keys. `knhk-mesh set KEY VALUE` sets one.",
};

const FILES = {
    path: "files",
    title: "Files",
    noun: "file",
    titles: ["Name", "Size", "Copies", "Author", "Written", "Expires", "Action"],
    row: (file, scope) => [
        bold(exact(file.name)),
        size(file.size),
        some(file.holders, 6) || "none",
        author(file),
        quiet(date(file.at_ms)),
        quiet(file.expires_ms ? date(file.expires_ms) : "never"),
        button("Open", () => openFile(scope, file)),
    ],
    ifEmpty: "No files. `knhk-mesh file put NAME PATH` stores one.",
};

// Each list has its own parameter for its page in the address.
function listCard({ path, title, noun, titles, row, ifEmpty }, scope, route) {
    const parameter = `${path}_after`;
    const query = { prefix: route.prefix, scope, limit: PAGE_SIZE, after: route[parameter] };
    const found = use(withQuery(path, query), () => readPage(path, query));
    const { items = [], next } = found.data ?? {};
    const hasPages = Boolean(query.after || next);
    const amount = count(items.length, noun) + (hasPages ? " on this page" : "");
    const none = query.prefix ? `No ${noun} begins like this.` : ifEmpty;
    const rows = items.map((item) => row(item, scope));

    return card(
        path,
        title,
        items.length > 0 && quiet(amount),
        loaded(found, () => table(titles, rows, query.after ? `No further ${noun}.` : none)),
        hasPages &&
            html(
                "div",
                { class: "footer" },
                actions(
                    query.after && link(changedHref({ [parameter]: null }), "First page"),
                    next && link(changedHref({ [parameter]: next }), "Next page"),
                ),
            ),
    );
}

const search = (changes) => replaceQuery({ ...changes, keys_after: null, files_after: null });

export function storedView({ query }) {
    const { prefix, scope = "mesh" } = query;
    const scopes = { mesh: "mesh", region: "region" };
    return [
        heading(
            [],
            "Data",
            actions(
                searchBox("prefix", "Search by prefix", prefix, (it) => search({ prefix: it })),
                select("scope", "Scope of keys and files", scopes, scope, (it) =>
                    search({ scope: it }),
                ),
            ),
        ),
        [KEYS, FILES].map((list) => listCard(list, scope, query)),
    ];
}
