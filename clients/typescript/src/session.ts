// What one `connect` holds at its node: the attachment of its agent, and leases.

import type { Action } from "./actions.js";
import { Answers } from "./answers.js";
import { Publisher } from "./batches.js";
import type { Client } from "./client.js";
import { escape, nonce, type Wire } from "./data.js";
import { hasCode } from "./errors.js";
import { Exchanges } from "./exchanges.js";
import { register, unregister, type Holder, type Stop } from "./exit.js";
import { Removals } from "./inbox.js";
import { STOP_TIMEOUT } from "./keeper-messages.js";
import { listeners, nextId, requireKeeper, tellKeeper } from "./keeper.js";
import { Merger } from "./merging.js";
import type { Agent } from "./models.js";
import { Table } from "./table.js";
import { abortable, ignore, moment, RETRY, sleepInBackground } from "./time.js";

/** An agent counts as asleep if its program has been silent for this time. */
const AGENT_TTL = 15_000;

/** A claim, an attempt, a list or a map, as its session sees it. */
export interface Held {
    readonly isGranted: boolean;
    /** Stops the work, and returns what ends the lease. */
    stop(why: Stop): Action | undefined;
}

export class Session implements Holder {
    readonly id = nextId();
    readonly leases = new Table<Held>();
    readonly publisher: Publisher;
    readonly answers: Answers;
    readonly removals: Removals;
    readonly exchanges: Exchanges;
    readonly additions = new Merger<object, Wire["Added"]>();
    // Several programs can share a name, and the agent stays until the last of them ends.
    readonly #program = nonce();
    #description: Record<string, unknown>;
    /** The agent's reports by key, which a node forgets when it starts again. */
    readonly #numbers = new Map<string, object>();
    #attaching: Promise<unknown> = Promise.resolve();
    #isAttached = false;
    #usesKeeper = false;
    #ended: Int32Array | undefined;
    #closing: Promise<void> | undefined;

    constructor(
        readonly client: Client,
        public agent: string | undefined,
        skills: readonly string[],
        readonly handlesSignals: boolean,
    ) {
        this.publisher = new Publisher(client);
        this.answers = new Answers(client);
        this.removals = new Removals(client);
        this.exchanges = new Exchanges(client);
        this.#description = { skills, ttl_ms: AGENT_TTL };
        // A node that starts again has forgotten its agents.
        client.onDisconnect = () => void this.#reattach();
    }

    /** Has to come before the session holds anything. */
    useKeeper(): void {
        this.client.closing.throwIfAborted();
        requireKeeper();
        if (this.#usesKeeper) return;
        this.#usesKeeper = true;
        tellKeeper({ kind: "open", session: this.id, settings: this.client.settings });
        listeners.set(this.id, (message) => {
            if (message.kind === "warning") this.client.warn(message.text);
        });
        register(this);
    }

    #agentAction(method: string, json?: Record<string, unknown>): Action {
        const path = `agents/${escape(this.agent ?? "")}`;
        return { method, path, query: { program: this.#program }, json };
    }

    /** Attaches the agent until the end of the session, and returns its address. */
    attach(changes: object, once = false): Promise<string> {
        const attached = this.#attaching.then(async () => {
            this.useKeeper();
            // The request may have its effect although it fails.
            this.#isAttached = true;
            // All fields are sent, because the node may have been restarted.
            const description = { ...this.#description, ...changes };
            const [action, at] = [this.#agentAction("PUT", description), moment()];
            const { address } = await this.client.ask<Agent>("PUT", action.path, {
                ...action,
                once,
            });
            this.#description = description;
            tellKeeper({
                kind: "agent",
                id: this.id,
                session: this.id,
                ttl: AGENT_TTL,
                at,
                action,
            });
            return address;
        });
        this.#attaching = attached.catch(ignore);
        return attached;
    }

    async report(key: string, number: object, signal: AbortSignal | undefined): Promise<void> {
        const send = (): Promise<unknown> =>
            this.client.send("PUT", `summaries/${escape(key)}`, { json: number, signal });

        // It is noted first, so that a repetition of the former number cannot overtake it.
        const former = this.#numbers.get(key);
        this.#numbers.set(key, number);
        try {
            await send().catch(async (error: unknown) => {
                if (!this.#isAttached || !hasCode(error, "not_found")) throw error;
                // The request has reached a restarted node before the attachment.
                await abortable(this.attach({}), signal);
                await send();
            });
        } catch (error) {
            if (this.#numbers.get(key) === number) {
                if (former) this.#numbers.set(key, former);
                else this.#numbers.delete(key);
            }
            throw error;
        }
    }

    async #reattach(): Promise<void> {
        while (this.#isAttached && !this.client.closing.aborted) {
            await sleepInBackground(RETRY);
            try {
                await this.attach({}, true);
                for (const [key, number] of this.#numbers)
                    await this.client.send("PUT", `summaries/${escape(key)}`, {
                        json: number,
                        once: true,
                    });
                return;
            } catch (error) {
                // The keeper goes on trying.
                if (!hasCode(error, "unreachable", "left")) return;
            }
        }
    }

    stop(why: Stop): Int32Array | undefined {
        if (this.client.closing.aborted) return this.#ended;
        const [first, rest]: [Action[], Action[]] = [[], []];
        const reports = new Map<string, Action>();
        for (const lease of this.leases.values()) {
            // A request that still waits for a task would take the next one that is given back.
            const [list, action] = [lease.isGranted ? rest : first, lease.stop(why)];
            if (action?.endsWorker) {
                // One report covers all attempts of the worker, each of which has its own log.
                const { before = [], ...report } = action;
                for (const chunk of before) rest.push(chunk);
                reports.set(`${report.path} ${report.query?.worker}`, report);
            } else if (action) {
                list.push(action);
            }
        }
        if (this.#isAttached) rest.push(this.#agentAction("DELETE"));
        this.client.close();
        if (!this.#usesKeeper) return undefined;
        const ended = (this.#ended = new Int32Array(new SharedArrayBuffer(4)));
        const last = [...reports.values()];
        tellKeeper({ kind: "end", session: this.id, first, rest, last, ended });
        return ended;
    }

    close(): Promise<void> {
        const first = (this.#closing ??= this.#close());
        // Only the first call reports what has failed.
        this.#closing = first.catch(ignore);
        return first;
    }

    async #close(): Promise<void> {
        try {
            if (this.removals.size > 0) {
                await abortable(this.removals.confirm(), AbortSignal.timeout(STOP_TIMEOUT)).catch(
                    () =>
                        this.client.warn(
                            "the node has not confirmed that messages were read: they may repeat",
                        ),
                );
            }
            await this.answers.drain();
            await this.publisher.flush();
        } finally {
            if (this.stop({})) {
                let timer: NodeJS.Timeout | undefined;
                await new Promise((resolve) => {
                    listeners.set(this.id, (message) => {
                        if (message.kind === "warning") this.client.warn(message.text);
                        if (message.kind === "ending") timer?.refresh();
                        if (message.kind === "ended") resolve(message);
                    });
                    timer = setTimeout(resolve, 10 * STOP_TIMEOUT);
                });
                clearTimeout(timer);
                listeners.delete(this.id);
            }
            unregister(this);
        }
    }
}
