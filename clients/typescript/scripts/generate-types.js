// Writes the types of a node's OpenAPI document that the source uses, as `Wire["Name"]`.
// usage: node scripts/generate-types.js BINARY FILE

import { execFileSync } from "node:child_process";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { get } from "node:http";
import { resolve } from "node:path";
import { json } from "node:stream/consumers";
import openapiTS, { astToString } from "openapi-typescript";
import ts from "typescript";

const HEADER = "// Generated from the node's OpenAPI document by `make typescript-types`.\n\n";
const SOURCE = new URL("../src/", import.meta.url);

async function fetchDocument(binary) {
    const home = mkdtempSync("/tmp/knhk-");
    const env = { HOME: home, XDG_RUNTIME_DIR: home, KNHK_MESH_DATA_DIR: `${home}/data` };
    const run = (...words) => execFileSync(binary, words, { env, stdio: "pipe" });
    run("up", "--detach", "--bind", "127.0.0.1:0");
    try {
        const request = { socketPath: `${home}/data/control.sock`, path: "/v1/openapi.json" };
        return await json(await new Promise((done, fail) => get(request, done).on("error", fail)));
    } finally {
        run("down");
        rmSync(home, { recursive: true });
    }
}

/** The schemas that the source names, and those to which they refer. */
function usedSchemas(all) {
    const names = (text, pattern) => [...text.matchAll(pattern)].map(([, name]) => name);
    const source = readdirSync(SOURCE).map((file) => readFileSync(new URL(file, SOURCE), "utf8"));
    const used = new Set(names(source.join(""), /Wire\["(\w+)"\]/g));
    for (const name of used) {
        if (!all[name]) throw new Error(`the OpenAPI document has no schema ${name}`);
        for (const other of names(JSON.stringify(all[name]), /schemas\/(\w+)"/g)) used.add(other);
    }
    return Object.fromEntries([...used].sort().map((name) => [name, all[name]]));
}

/** `parseJson` returns a fence beyond 2^53 as a bigint. */
function transform(schema, { path }) {
    if (!/\/(revoked_)?fence$/.test(path)) return undefined;
    const nullable = [schema.type].flat().includes("null") ? " | null" : "";
    return ts.factory.createTypeReferenceNode(`number | bigint${nullable}`);
}

/** A later node may add values to an enumeration. With a plain `string`, editors would offer none. */
function postTransform(type) {
    if (!ts.isUnionTypeNode(type)) return undefined;
    if (!type.types.some((it) => astToString(it).startsWith('"'))) return undefined;
    const anyText = ts.factory.createTypeReferenceNode("(string & {})");
    return ts.factory.createUnionTypeNode([...type.types, anyText]);
}

const [binary, file] = process.argv.slice(2);
const { openapi, info, components } = await fetchDocument(resolve(binary));
const document = { openapi, info, components: { schemas: usedSchemas(components.schemas) } };
writeFileSync(file, HEADER + astToString(await openapiTS(document, { transform, postTransform })));
