// The long connection: one WebSocket that multiplexes calls and streams (docs/reference/http.md).

import type { IncomingMessage } from "node:http";
import type { Socket } from "node:net";
import WebSocket from "ws";
import { dial, type Address } from "./address.js";
import { parseJson, type Data } from "./data.js";
import { parseError, timedOut, unreachable, type MeshError } from "./errors.js";
import { olderNode, RELEASE_HEADER } from "./release.js";
import { Table } from "./table.js";
import { now, onAbort, TIMEOUT } from "./time.js";
import { Deadlines, type Timed } from "./timers.js";

/** The flow-control window: the bytes of events that a node sends before it needs more credit. */
const WINDOW = 256 << 10;
/** The most bytes that are read of an answer that refuses the handshake. */
const MAX_REFUSAL = 64 << 10;
/** The most messages in one write, so that the node works on them while the next are made. */
const BATCH = 16;

/** Pseudo-statuses of a call without an answer: the connection has ended, or the call timed out. */
export const [LOST, LATE] = ["LOST", "LATE"];

/** Gets the id of an event, its JSON or undefined at the end of the stream, and its size. */
export type OnEvent = (call: Call, id: string, json: string | undefined, size: number) => void;

/** A request whose answer or stream has not ended. */
export class Call implements Timed {
    status = "";
    body = "";
    /** The lines with the headers of the answer. */
    headers = "";
    #unreported = 0;

    constructor(
        readonly connection: Connection,
        readonly id: number,
        public deadline: number,
        readonly onEvent: OnEvent | undefined,
        readonly onAnswer: () => void,
    ) {}

    answer(status: string, body = ""): void {
        if (this.status) return;
        this.status = status;
        this.body = body;
        this.deadline = Infinity;
        this.onAnswer();
    }

    expire(): void {
        this.cancel();
        this.answer(LATE);
    }

    end(): void {
        if (this.status) this.onEvent?.(this, "", undefined, 0);
        else this.answer(LOST);
    }

    /** Returns flow-control credit to the node for what the program has read. */
    hasRead(size: number): void {
        this.#unreported += size;
        if (this.#unreported < WINDOW / 2) return;
        this.connection.write(`${this.id} MORE ${this.#unreported}`);
        this.#unreported = 0;
    }

    cancel(): void {
        if (this.connection.remove(this)) this.connection.write(`${this.id} CANCEL`);
    }
}

function readRefusal(response: IncomingMessage, address: Address): Promise<MeshError> {
    return new Promise((resolve) => {
        let body = "";
        const end = (): void => {
            const error = parseError(body);
            // Such a node has no long connection.
            const isOld = error.code === "no_such_path" && !response.headers[RELEASE_HEADER];
            resolve(isOld ? olderNode(null, address.dataDir) : error);
        };
        response.setEncoding("utf8").on("close", end).on("error", end);
        response.on("data", (piece: string) => (body += piece).length > MAX_REFUSAL && end());
    });
}

export class Connection {
    isOpen = false;
    readonly #opened: Promise<void>;
    readonly #socket: Socket;
    readonly #webSocket: WebSocket;
    readonly #calls = new Table<Call>();
    readonly #deadlines = new Deadlines(() => this.#calls.values());
    #release: string | undefined;
    #lastId = 0;
    #unsent = 0;

    /** Calls `onClose` at the end of a connection that was open. */
    constructor(address: Address, onClose: () => void) {
        const socket = (this.#socket = dial(address));
        const webSocket = new WebSocket(`${address.origin}${address.prefix}/v1/connection`, {
            createConnection: () => socket,
            headers: address.headers,
            perMessageDeflate: false,
            maxPayload: 0,
            // A mask protects proxies, and a Unix socket has none.
            ...(address.socket && { generateMask: (mask: Buffer) => void mask.fill(0) }),
        });
        this.#webSocket = webSocket;
        webSocket.on(
            "upgrade",
            ({ headers }) => (this.#release = headers[RELEASE_HEADER]?.toString()),
        );
        webSocket.on("message", (message: Buffer) => this.#receive(message));
        webSocket.on("close", () => this.#end() && onClose());
        this.#opened = new Promise((resolve, reject) => {
            const fail = (error: MeshError): void => {
                timeout.stop();
                reject(error);
                socket.destroy();
            };
            const handshake = { deadline: now() + TIMEOUT, expire: () => fail(timedOut()) };
            const timeout = new Deadlines(() => [handshake]);
            timeout.expect(handshake.deadline);
            let isRefused = false;
            webSocket.on("error", ({ message }) => {
                if (!isRefused)
                    fail(unreachable(`${message} at ${address.socket ?? address.origin}`));
            });
            webSocket.on("unexpected-response", (_, response) => {
                isRefused = true;
                void readRefusal(response, address).then(fail);
            });
            webSocket.on("open", () => {
                timeout.stop();
                this.isOpen = true;
                socket.unref();
                resolve();
            });
        });
    }

    /** Waits for the handshake. Returns null if the node is too old to tell its release. */
    async release(): Promise<string | null> {
        await this.#opened;
        if (this.#release !== undefined) return this.#release;

        // The node is older than that header, or a proxy has removed it.
        const call = this.isOpen ? await this.call("GET /v1/status", "", TIMEOUT) : undefined;
        if (!call || call.status === LOST) throw unreachable("the connection has ended");
        if (call.status === LATE) throw timedOut();
        return parseJson<{ release?: string }>(call.body).release ?? null;
    }

    /** Sends a request, whose `head` has the method, the target and lines with headers. */
    call(
        head: string,
        body: Data,
        timeout: number,
        signal?: AbortSignal,
        onEvent?: OnEvent,
    ): Promise<Call> {
        return new Promise((resolve) => {
            const call = new Call(this, ++this.#lastId, now() + timeout, onEvent, () => {
                stopListening();
                resolve(call);
            });
            const stopListening = onAbort(signal, () => call.expire());
            this.#deadlines.expect(call.deadline);
            this.#calls.set(call.id, call);
            // Only a connection with calls keeps the process alive.
            if (this.#calls.size === 1) this.#socket.ref();
            const start = `${call.id} ${head}\n\n`;
            this.write(
                typeof body === "string" ? start + body : Buffer.concat([Buffer.from(start), body]),
            );
        });
    }

    /** Sends a message: at once if it is alone, or else with others of this turn of the loop. */
    write(message: Data): void {
        if (!this.isOpen) return;
        if (this.#calls.size > 1 && !this.#socket.writableCorked) {
            this.#unsent = 0;
            this.#socket.cork();
            process.nextTick(() => this.#socket.uncork());
        }
        this.#webSocket.send(message, { binary: true });
        if (++this.#unsent === BATCH) this.#socket.uncork();
    }

    remove(call: Call): boolean {
        const wasThere = this.#calls.delete(call.id);
        if (wasThere && this.#calls.size === 0) this.#socket.unref();
        return wasThere;
    }

    /** Closes the socket before it returns, so it also works while the process exits. */
    close(): void {
        this.#socket.destroy();
        this.#end();
    }

    #receive(message: Buffer): void {
        const text = message.toString();
        const [lineEnd, headEnd] = [text.indexOf("\n"), text.indexOf("\n\n")];
        const [id, verb = "", eventId = ""] = (lineEnd < 0 ? text : text.slice(0, lineEnd)).split(
            " ",
        );
        const body = headEnd < 0 ? "" : text.slice(headEnd + 2);
        const call = this.#calls.get(Number(id));
        if (!call) return;
        if (verb === "EVENT") return call.onEvent?.(call, eventId, body, message.length);
        if (verb !== "OPEN") this.remove(call);
        if (lineEnd < headEnd) call.headers = text.slice(lineEnd + 1, headEnd);
        if (verb === "END") call.end();
        else call.answer(verb, body);
    }

    #end(): boolean {
        const [wasOpen, calls] = [this.isOpen, this.#calls.values()];
        this.isOpen = false;
        for (const { id } of calls) this.#calls.delete(id);
        this.#deadlines.stop();
        for (const call of calls) call.end();
        return wasOpen;
    }
}
