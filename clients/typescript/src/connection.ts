// The long connection: one WebSocket that multiplexes calls and streams (docs/reference/http.md).

import type { IncomingMessage } from "node:http";
import type { Socket } from "node:net";
import WebSocket from "ws";
import { dial, type Address } from "./address.js";
import type { Data } from "./data.js";
import { MeshError, parseError, timedOut, unreachable, UPGRADE } from "./errors.js";
import { MAX_TIMER, now, onAbort, TIMEOUT } from "./time.js";

/** The flow-control window: the bytes of events that a node sends before it needs more credit. */
const WINDOW = 256 << 10;
/** The most bytes that are read of an answer that refuses the handshake. */
const MAX_REFUSAL = 64 << 10;
/** A timer that fires BLOCKED late shows a blocked event loop. Its call then gets GRACE more. */
const [BLOCKED, GRACE] = [500, 5000];

/** Pseudo-statuses of a call without an answer: the connection has ended, or the call timed out. */
export const [LOST, LATE] = ["LOST", "LATE"];

/** Gets the id of an event, its JSON or undefined at the end of the stream, and its size. */
export type OnEvent = (call: Call, id: string, json: string | undefined, size: number) => void;

/** A request whose answer or stream has not ended. */
export class Call {
    status = "";
    body = "";
    #unreported = 0;

    constructor(
        readonly connection: Connection,
        readonly id: number,
        readonly onEvent: OnEvent | undefined,
        readonly onAnswer: () => void,
    ) {}

    answer(status: string, body = ""): void {
        if (this.status) return;
        this.status = status;
        this.body = body;
        this.onAnswer();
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

function readRefusal(response: IncomingMessage): Promise<MeshError> {
    return new Promise((resolve) => {
        let body = "";
        const end = (): void => {
            const error = parseError(body);
            const isOld = error.code === "no_such_path";
            resolve(isOld ? new MeshError(error.code, "the node is too old", UPGRADE) : error);
        };
        response.setEncoding("utf8").on("close", end).on("error", end);
        response.on("data", (piece: string) => (body += piece).length > MAX_REFUSAL && end());
    });
}

export class Connection {
    isOpen = false;
    readonly opened: Promise<void>;
    readonly #socket: Socket;
    readonly #webSocket: WebSocket;
    readonly #calls = new Map<number, Call>();
    #lastId = 0;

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
        webSocket.on("message", (message: Buffer) => this.#receive(message));
        webSocket.on("close", () => this.#end() && onClose());
        this.opened = new Promise((resolve, reject) => {
            const fail = (error: MeshError): void => {
                stopTimer();
                reject(error);
                socket.destroy();
            };
            const stopTimer = startTimeout(TIMEOUT, () => fail(timedOut()));
            let isRefused = false;
            webSocket.on("error", ({ message }) => {
                if (!isRefused)
                    fail(unreachable(`${message} at ${address.socket ?? address.origin}`));
            });
            webSocket.on("unexpected-response", (_, response) => {
                isRefused = true;
                void readRefusal(response).then(fail);
            });
            webSocket.on("open", () => {
                stopTimer();
                this.isOpen = true;
                socket.unref();
                resolve();
            });
        });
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
            const call = new Call(this, ++this.#lastId, onEvent, () => {
                stopTimer();
                stopListening();
                resolve(call);
            });
            const giveUp = (): void => {
                call.cancel();
                call.answer(LATE);
            };
            const stopTimer = startTimeout(timeout, giveUp);
            const stopListening = onAbort(signal, giveUp);
            // Only a connection with calls keeps the process alive.
            if (this.#calls.set(call.id, call).size === 1) this.#socket.ref();
            const start = `${call.id} ${head}\n\n`;
            this.write(
                typeof body === "string" ? start + body : Buffer.concat([Buffer.from(start), body]),
            );
        });
    }

    /** Sends a message: at once if it is alone, or else with the others of this turn of the loop. */
    write(message: Data): void {
        if (!this.isOpen) return;
        if (this.#calls.size > 1 && !this.#socket.writableCorked) {
            this.#socket.cork();
            process.nextTick(() => this.#socket.uncork());
        }
        this.#webSocket.send(message, { binary: true });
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
        if (verb === "END") call.end();
        else call.answer(verb, body);
    }

    #end(): boolean {
        const [wasOpen, calls] = [this.isOpen, [...this.#calls.values()]];
        this.isOpen = false;
        this.#calls.clear();
        for (const call of calls) call.end();
        return wasOpen;
    }
}

/** Starts a timeout that does not blame the node for a blocked event loop. Returns what stops it. */
function startTimeout(time: number, expire: () => void): () => void {
    let timer: NodeJS.Timeout | undefined;
    const start = (delay: number): void => {
        const due = now() + delay;
        timer = setTimeout(() => (now() - due > BLOCKED ? start(GRACE) : expire()), delay);
    };
    if (time <= MAX_TIMER) start(time);
    return () => clearTimeout(timer);
}
