// Requests with streamed bodies. Each has its own connection, so it delays no other call.

import { once } from "node:events";
import { request, type IncomingMessage } from "node:http";
import { dial } from "./address.js";
import type { Client, Query } from "./client.js";
import { asBytes, parseJson, type Name } from "./data.js";
import { parseError, unreachable } from "./errors.js";
import { ignore, onAbort } from "./time.js";

export const PIECE = 512 << 10;

export type Pieces = Iterable<Name> | AsyncIterable<Name>;

export interface Transfer {
    query: Query;
    body?: Pieces;
    signal?: AbortSignal | undefined;
}

/** Yields the body of a successful answer. An error of `body` ends the request, and is thrown. */
export async function* transfer(
    client: Client,
    method: string,
    path: string,
    { query, body, signal }: Transfer,
): AsyncGenerator<Buffer> {
    const signals = [signal, client.closing];
    for (const it of signals) it?.throwIfAborted();
    const { address } = client.settings;
    const sent = request({
        method,
        path: address.prefix + client.target(path, query),
        headers: { ...address.headers, ...(body && { "transfer-encoding": "chunked" }) },
        createConnection: () => dial(address),
    }).on("error", ignore);
    const listeners = signals.map((it) => onAbort(it, () => sent.destroy()));
    const answered = once(sent, "response") as Promise<[IncomingMessage]>;
    let sourceFailure: { error: unknown } | undefined;
    let hasAnswer = false;

    async function upload(): Promise<void> {
        for await (const piece of body ?? []) {
            // The node may refuse the file before its end.
            if (hasAnswer || sent.destroyed) return;
            if (piece.length > 0)
                await new Promise((resolve) => sent.write(asBytes(piece), resolve));
        }
        sent.end();
    }
    upload().catch((error: unknown) => {
        sourceFailure = { error };
        sent.destroy();
    });

    const refusal: Buffer[] = [];
    try {
        const [response] = await answered;
        hasAnswer = true;
        for await (const piece of response as AsyncIterable<Buffer>) {
            if (response.statusCode === 200) yield piece;
            else refusal.push(piece);
        }
        if (response.statusCode === 200) return;
    } catch (error) {
        for (const it of signals) it?.throwIfAborted();
        if (sourceFailure) throw sourceFailure.error;
        throw unreachable(
            (error as Error).message,
            "check it with `knhk-mesh status`, and try again",
        );
    } finally {
        for (const remove of listeners) remove();
        sent.destroy();
    }
    throw parseError(Buffer.concat(refusal).toString());
}

export async function collect(pieces: AsyncIterable<Buffer>): Promise<Buffer> {
    const all = [];
    for await (const piece of pieces) all.push(piece);
    return Buffer.concat(all);
}

export async function upload<T>(client: Client, path: string, what: Transfer): Promise<T> {
    return parseJson<T>((await collect(transfer(client, "PUT", path, what))).toString());
}

export function* inPieces(bytes: Uint8Array): Generator<Uint8Array> {
    for (let at = 0; at < bytes.length; at += PIECE) yield bytes.subarray(at, at + PIECE);
}
