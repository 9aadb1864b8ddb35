// The keys and the files of a scope.

import { useGet } from "./api.js";
import { address, clip, count, date, number, preview, size } from "./format.js";
import { replaceQuery } from "./route.js";
import {
    actions,
    bold,
    card,
    heading,
    loaded,
    mono,
    quiet,
    searchBox,
    select,
    table,
} from "./widgets.js";

// Limit on the rows of each list. One extra is fetched, to learn whether there are more.
const MAX_ROWS = 50;

const text = (data) => preview(data, 80);
const author = ({ agent, author: id, author_name }) =>
    address(agent, author_name ?? id?.slice(0, 8) ?? "");

function valueOf({ value }) {
    if (typeof value === "number") return number(value);
    return Array.isArray(value) ? clip(value.slice(0, 40).map(text).join(", "), 80) : text(value);
}

const KEYS = {
    path: "keys",
    title: "Keys",
    noun: "key",
    titles: ["Key", "Value", "Type", "Author", "Written"],
    row: (key) => [
        bold(text(key.key)),
        mono(valueOf(key)),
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
    titles: ["Name", "Size", "Copies", "Author", "Written", "Expires"],
    row: (file) => [
        bold(text(file.name)),
        size(file.size),
        clip(file.holders.join(", "), 80) || "none",
        author(file),
        quiet(date(file.at_ms)),
        quiet(file.expires_ms ? date(file.expires_ms) : "never"),
    ],
    ifEmpty: "No files. `knhk-mesh file put NAME PATH` stores one.",
};

export function storedView({ query: { prefix, scope = "mesh" } }) {
    const list = ({ path, title, noun, titles, row, ifEmpty }) => {
        const found = useGet(path, { prefix, scope, limit: MAX_ROWS + 1 });
        const length = found.data?.length;
        const amount =
            length > MAX_ROWS ? `the first ${MAX_ROWS}` : length > 0 && count(length, noun);
        const none = prefix ? `No ${noun} begins like this.` : ifEmpty;
        return card(
            path,
            title,
            quiet(amount),
            loaded(found, (all) => table(titles, all.slice(0, MAX_ROWS).map(row), none)),
        );
    };
    const scopes = { mesh: "mesh", region: "region" };
    return [
        heading(
            [],
            "Data",
            actions(
                searchBox("prefix", "Search by prefix", prefix, (it) =>
                    replaceQuery({ prefix: it }),
                ),
                select("scope", "Scope of keys and files", scopes, scope, (it) =>
                    replaceQuery({ scope: it }),
                ),
            ),
        ),
        [KEYS, FILES].map(list),
    ];
}
