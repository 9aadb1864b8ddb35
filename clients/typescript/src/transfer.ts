// Requests with streamed bodies. None shares its connection with another call, so it delays none.

import { once } from "node:events";
import { Agent, request, type IncomingMessage } from "node:http";
import { dial } from "./address.js";
import type { Client, Query } from "./client.js";
import { asBytes, parseJson, type Name } from "./data.js";
import { parseError, unreachable } from "./errors.js";
import { ignore, onAbort } from "./time.js";

export const PIECE = 512 << 10;

/** Further connections are closed after their transfers. */
const MAX_KEPT = 8;
/** The node closes a connection after 30 s without a request. */
const MAX_IDLE = 20_000;

export type Pieces = Iterable<Name> | AsyncIterable<Name>;

export interface Transfer {
    query: Query;
    body?: Pieces;
    /** Whether it may be sent twice. Only then does it use the connection of an earlier one. */
    isRepeatable?: boolean;
    signal?: AbortSignal | undefined;
}

const agents = new WeakMap<Client, Agent>();

/** Keeps the idle connections of `client`. They keep no process alive. */
function agentOf(client: Client): Agent {
    const known = agents.get(client);
    if (known) return known;

    const agent = new Agent({ keepAlive: true, maxFreeSockets: MAX_KEPT, timeout: MAX_IDLE });
    agent.createConnection = () => dial(client.settings.address);
    onAbort(client.closing, () => agent.destroy());
    agents.set(client, agent);
    return agent;
}

/** Yields the body of a successful answer. An error of `body` ends the request, and is thrown. */
export async function* transfer(
    client: Client,
    method: string,
    path: string,
    { query, body, isRepeatable, signal }: Transfer,
): AsyncGenerator<Buffer> {
    const signals = [signal, client.closing];
    for (const it of signals) it?.throwIfAborted();
    const { address } = client.settings;
    const sent = request({
        method,
        path: address.prefix + client.target(path, query),
        headers: { ...address.headers, ...(body && { "transfer-encoding": "chunked" }) },
        ...(isRepeatable ? { agent: agentOf(client) } : { createConnection: () => dial(address) }),
    }).on("error", ignore);
    const listeners = signals.map((it) => onAbort(it, () => sent.destroy()));
    const answered = once(sent, "response") as Promise<[IncomingMessage]>;
    let sourceFailure: { error: unknown } | undefined;
    let hasAnswer = false;
    let isComplete = false;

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
        // The node says with each answer whether it has room for an idle connection.
        if (!response.headers["keep-alive"]) sent.shouldKeepAlive = false;
        for await (const piece of response as AsyncIterable<Buffer>) {
            if (response.statusCode === 200) yield piece;
            else refusal.push(piece);
        }
        isComplete = response.statusCode === 200;
        if (isComplete) return;
    } catch (error) {
        for (const it of signals) it?.throwIfAborted();
        if (sourceFailure) throw sourceFailure.error;
        if (sent.reusedSocket && !hasAnswer) {
            // The node may have closed the connection a moment ago.
            yield* transfer(client, method, path, { query, signal, ...(body && { body }) });
            return;
        }
        throw unreachable(
            (error as Error).message,
            "check it with `knhk-mesh status`, and try again",
        );
    } finally {
        for (const remove of listeners) remove();
        if (!isComplete || !isRepeatable) sent.destroy();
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
