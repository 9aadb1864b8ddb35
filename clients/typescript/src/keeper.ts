// Starts the keeper thread, and passes its messages to the leases of this thread.

import { existsSync } from "node:fs";
import { MessageChannel, receiveMessageOnPort, Worker } from "node:worker_threads";
import type { MessagePort } from "node:worker_threads";
import { MeshError } from "./errors.js";
import type { FromKeeper, MapRequest, ToKeeper } from "./keeper-messages.js";
import { Slots } from "./keeper-slots.js";
import { Table } from "./table.js";
import { abortable } from "./time.js";

/** Who gets the messages with an id. */
export const listeners = new Table<(message: FromKeeper) => void>();

const slots = new Slots();
let port: MessagePort | undefined;
/** Aborts with the cause if the thread fails. */
const failure = new AbortController();
let openRequests = 0;
let lastId = 0;

export const nextId = (): number => ++lastId;

function cannotRun(why: string): MeshError {
    const help = "if you bundle this program, mark the package knhk-mesh as external";
    return new MeshError("failed", `the thread that renews leases cannot run: ${why}`, help);
}

function start(): MessagePort {
    // A bundler may leave `import.meta` empty.
    const file = import.meta.url ? new URL("keeper-thread.js", import.meta.url) : undefined;
    if (!file || !existsSync(file)) throw cannotRun("keeper-thread.js is missing");
    const { port1, port2 } = new MessageChannel();
    // The flags and preloads of the program, such as --input-type, are not meant for this thread.
    const env = { ...process.env, NODE_OPTIONS: "" };
    const thread = new Worker(file, {
        workerData: { port: port2, memory: slots.memory },
        transferList: [port2],
        execArgv: [],
        env,
    });
    thread.on("error", (error: Error) => {
        const cause = cannotRun(error.message);
        failure.abort(cause);
        process.emitWarning(cause);
    });
    thread.unref();
    port1.on("message", receive).unref();
    return port1;
}

function receive(message: FromKeeper): void {
    if (message.kind === "ping") port?.postMessage({ kind: "pong" });
    else listeners.get(message.id)?.(message);
}

/** Starts the thread if need be, and fails if it cannot run. */
export function requireKeeper(): void {
    failure.signal.throwIfAborted();
    port ??= start();
}

export function tellKeeper(message: ToKeeper): void {
    const isUnknown = "id" in message && slots.withdraw(message.id);
    if (message.kind === "drop" && isUnknown) return;
    // Once the keeper knows an id, only messages keep the order of its duties.
    const mayWait = message.kind === "take" || (message.kind === "attempt" && isUnknown);
    if (!mayWait || !slots.offer(message)) port?.postMessage(message);
    else if (slots.needsRequest()) port?.postMessage({ kind: "collect" });
}

/** Sends a request at once, and keeps the process alive until its answer or the abort. */
export async function askKeeper(
    request: Omit<MapRequest, "id">,
    signal?: AbortSignal,
): Promise<void> {
    signal?.throwIfAborted();
    const id = nextId();
    const answered = new Promise<FromKeeper>((resolve) => listeners.set(id, resolve));
    tellKeeper({ ...request, id });
    if (++openRequests === 1) port?.ref();
    try {
        const answer = await abortable(abortable(answered, signal), failure.signal);
        if (answer.kind === "answer" && answer.error) {
            const { code, summary, help, details } = answer.error;
            throw new MeshError(code, summary, help, details);
        }
    } finally {
        listeners.delete(id);
        if (--openRequests === 0) port?.unref();
    }
}

/** Handles the messages that have come while the event loop was blocked. */
export function catchUp(): void {
    for (let next; port && (next = receiveMessageOnPort(port));)
        receive(next.message as FromKeeper);
}
