// Uploads and downloads files.

import { open } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import type { Client } from "./client.js";
import { escape } from "./data.js";
import { readWhole, replace } from "./disk.js";
import { errno, hasCode, MeshError, STOPPING, unreachable } from "./errors.js";
import type { FileInfo } from "./models.js";
import { now, sleep } from "./time.js";
import { inPieces, transfer, upload, type Pieces } from "./transfer.js";

/** The path of a file on this machine, some bytes, or a stream of them. */
export type FileSource = string | URL | Uint8Array | AsyncIterable<Uint8Array | string>;

const toPath = (path: string | URL): string => (path instanceof URL ? fileURLToPath(path) : path);

const isOfSystem = (error: unknown): error is Error => error instanceof Error && "syscall" in error;

function unreadable(path: string | URL, cause: unknown): unknown {
    if (!isOfSystem(cause)) return cause;
    const code = errno(cause) === "ENOENT" ? "not_found" : "input";
    const summary = `cannot read ${toPath(path)}: ${cause.message}`;
    const help = "name a file that you can read, or pass Buffer.from(text) to store a text";
    return Object.assign(new MeshError(code, summary, help), { cause });
}

function unwritable(path: string, cause: unknown): unknown {
    if (!isOfSystem(cause)) return cause;
    const [code, help] = ["ENOSPC", "EDQUOT"].includes(errno(cause))
        ? ["disk_full", "free space on that disk, or choose another one"]
        : ["output", "name a file in a folder that exists, and that you can write to"];
    const summary = `cannot write ${path}: ${cause.message}`;
    return Object.assign(new MeshError(code, summary, help), { cause });
}

export async function find(
    client: Client,
    name: string,
    signal?: AbortSignal,
): Promise<FileInfo | undefined> {
    // A name comes before all that begin with it.
    const query = { prefix: name, limit: 1 };
    const [first] = await client.ask<FileInfo[]>("GET", "files", { query, signal });
    return first?.name === name ? first : undefined;
}

/** Returns the file `name`, or else the newest whose name differs only in its Unicode form. */
export async function lookUp(
    client: Client,
    name: string,
    signal?: AbortSignal,
): Promise<FileInfo> {
    let file = await find(client, name, signal);
    if (!file && /[^ -~]/.test(name)) {
        const wanted = name.normalize();
        const query = { prefix: wanted.replace(/[^ -~].*/s, "") };
        const all = await client.ask<FileInfo[]>("GET", "files", { query, signal });
        file = all
            .filter((it) => it.name.normalize() === wanted)
            .sort((a, b) => b.at_ms - a.at_ms)[0];
    }
    if (file) return file;
    const help = "if another node put it just now, try again";
    throw new MeshError("not_found", `this node knows no file ${JSON.stringify(name)}`, help);
}

export async function put(
    client: Client,
    name: string,
    source: FileSource,
    ttl_ms: number | undefined,
    signal?: AbortSignal,
): Promise<FileInfo> {
    const send = async (body: Pieces, executable?: true): Promise<FileInfo> => {
        // This waits for a node that restarts.
        await find(client, name, signal);
        return upload(client, `files/${escape(name)}`, {
            query: { ttl_ms, executable },
            body,
            signal,
        });
    };
    if (source instanceof Uint8Array) return send(inPieces(source));
    if (typeof source !== "string" && !(source instanceof URL)) {
        // A stream that fails before it is read would otherwise end the process.
        if ("on" in source && typeof source.on === "function") {
            (source as NodeJS.ReadableStream).on("error", () => {});
        }
        return send(source);
    }
    const file = await open(source).catch((error: unknown) => {
        throw unreadable(source, error);
    });
    try {
        const opened = await file.stat();
        const executable = (opened.isFile() && (opened.mode & 0o100) > 0) || undefined;
        return await send(readWhole(file, opened, toPath(source), client.warn), executable);
    } catch (error) {
        throw unreadable(source, error);
    } finally {
        await file.close();
    }
}

/** Asks for the rest whenever an answer breaks off, also across a restart of the node. */
export async function* download(
    client: Client,
    { name, size, hash }: FileInfo,
    signal?: AbortSignal,
): AsyncGenerator<Buffer> {
    for (let offset = 0, failedAt; offset < size;) {
        const [before, request] = [offset, { query: { offset, hash }, isRepeatable: true, signal }];
        try {
            for await (const piece of transfer(client, "GET", `files/${escape(name)}`, request)) {
                offset += piece.length;
                failedAt = undefined;
                yield piece;
            }
            if (offset < size) throw unreachable("the answer has ended early");
        } catch (error) {
            failedAt ??= now();
            const mayReturn = offset > before || now() - failedAt < client.settings.reconnect;
            if (!hasCode(error, ...STOPPING) || !mayReturn) throw error;
            await sleep(100, signal);
        }
    }
}

export async function get(
    client: Client,
    name: string,
    target: string | URL,
    signal?: AbortSignal,
): Promise<FileInfo> {
    const [file, path] = [await lookUp(client, name, signal), toPath(target)];
    try {
        await replace(path, download(client, file, signal), file.executable);
    } catch (error) {
        throw unwritable(path, error);
    }
    return file;
}
