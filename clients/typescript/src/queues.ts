// Reads the tasks of a queue and their results, and waits for them.

import { abbreviate } from "./adding.js";
import type { Client, Query } from "./client.js";
import { escape, type Data, type Wire } from "./data.js";
import { hasCode, Incomplete, MeshError } from "./errors.js";
import { taskPath } from "./logs.js";
import { hasLostId, isOpen, toTask, type Queue, type Step, type Task } from "./models.js";
import { load, loadWhole, PARALLEL_LOADS } from "./payloads.js";
import { resultPage } from "./results.js";
import { readSteps } from "./steps.js";
import { now, TIMEOUT } from "./time.js";

const PAGE = 500;
const STATES = ["waiting", "held", "done", "failed", "cancelled"] as const;

const total = (counts: Queue): number => STATES.reduce((sum, state) => sum + counts[state], 0);
const forgottenSince = (before: Queue, after: Queue): number =>
    Math.max(0, (after.forgotten ?? 0) - (before.forgotten ?? 0));

export class QueueReader {
    constructor(
        private readonly client: Client,
        private readonly queue: string,
        private readonly signal: AbortSignal | undefined,
    ) {}

    async list(filter: Query = {}): Promise<Wire["Task"][]> {
        const { client, queue, signal } = this;
        const found: Wire["Task"][] = [];
        for (;;) {
            const last = found.at(-1);
            const after_key =
                filter.key_prefix === undefined ? undefined : (last?.key ?? undefined);
            const query = { queue, ...filter, limit: PAGE, after: last?.number, after_key };
            const page = await client.askRetrying<typeof found>("GET", "tasks", { query, signal });
            found.push(...page);
            if (page.length < PAGE) return found;
        }
    }

    async #batch(batch: string): Promise<Wire["Task"][]> {
        const isMember = ({ id }: Wire["Task"]): boolean =>
            id.startsWith(batch) && /^-\d+$/.test(id.slice(batch.length));
        const tasks = await this.list({ batch });
        if (tasks.some(isMember)) return tasks.filter((it) => isMember(it) || hasLostId(it));
        const help =
            "add it first; tasks are forgotten 7 days after their job ends, or over budget";
        throw new MeshError("not_found", `${this.queue} has no batch ${batch}`, help);
    }

    /** The counts of the queue. With `batch`, the `forgotten_` fields are those of the batch. */
    #counts(batch?: string): Promise<Queue> {
        const { client, signal } = this;
        const path = `queues/${escape(this.queue)}`;
        return client.askRetrying("GET", path, { query: { forgotten_in: batch }, signal });
    }

    /** Returns the tasks with their long results, and why some of those cannot be read. */
    async #withResults(found: Wire["Task"][]): Promise<[Task[], Map<string, string>]> {
        const pairs = found.map((it) => [it, toTask(it)] as const);
        const long = pairs.filter(([it]) => it.result_file);
        const unreadable = new Map<string, string>();
        // All loads share one deadline, so that many missing files do not add up their timeouts.
        const end = now() + TIMEOUT;
        const loadAll = async (): Promise<void> => {
            for (let next; (next = long.pop());) {
                const [it, task] = next;
                try {
                    task.result = await load(this.client, it, "result", this.signal, end - now());
                } catch (error) {
                    if (hasCode(error, "not_found", "unavailable", "conflict")) {
                        unreadable.set(task.id, error.summary);
                        continue;
                    }
                    long.length = 0;
                    throw error;
                }
            }
        };
        await Promise.all(Array.from({ length: PARALLEL_LOADS }, loadAll));
        return [pairs.map(([, task]) => task), unreadable];
    }

    async tasks(filter: Query): Promise<Task[]> {
        const [tasks, unreadable] = await this.#withResults(await this.list(filter));
        // One file that is gone does not hide the other tasks.
        if (unreadable.size > 0) {
            const ids = abbreviate([...unreadable.keys()]);
            this.client.warn(`the results of ${ids} in ${this.queue} cannot be read`);
        }
        return tasks;
    }

    async task(id: string): Promise<Task> {
        const { client, signal } = this;
        const found = await client.askRetrying<Wire["Task"]>(
            "GET",
            taskPath("tasks", this.queue, id),
            {
                signal,
            },
        );
        return loadWhole(client, found, signal);
    }

    async steps(id: string): Promise<Step[]> {
        const { client, signal } = this;
        const path = `steps/${escape(this.queue)}/${escape(id)}`;
        const found = await readSteps((after) =>
            client.askRetrying("GET", path, { query: { after }, signal }),
        );

        const steps = [];
        for (const it of found)
            steps.push({ ...it, result: await load(client, it, "result", signal) });
        return steps;
    }

    async results(batch?: string): Promise<Map<string, Data>> {
        const { queue } = this;
        const found = await (batch === undefined ? this.list() : this.#batch(batch));
        // This is asked second, so that it includes tasks that were forgotten during the listing.
        const counts = await this.#counts(batch);
        let { forgotten = 0 } = counts;
        if (found.length === 0 && !forgotten) {
            throw new MeshError(
                "not_found",
                `the queue ${queue} has no tasks`,
                "`queues` lists the queues",
            );
        }
        const [tasks, missing] = await this.#withResults(found);
        const results = new Map<string, Data>();
        for (const { id, state, error, result } of tasks) {
            if (state !== "done") missing.set(id, error ?? state);
            if (!missing.has(id)) results.set(id, result ?? "");
        }
        if (batch !== undefined) {
            const ids = found.filter((it) => !hasLostId(it)).map(({ id }) => id);
            const numbers = new Set(ids.map((id) => Number(id.slice(batch.length + 1))));
            const size = [...numbers].reduce((a, b) => Math.max(a, b), counts.forgotten_up_to ?? 0);
            const gaps = size - numbers.size;
            forgotten = Math.max(gaps, counts.forgotten_failed ?? 0);
        }
        const lacks = [];
        if (missing.size > 0) lacks.push(`${abbreviate([...missing.keys()])} gave no result`);
        if (forgotten) lacks.push(`${forgotten} finished tasks were forgotten`);
        if (lacks.length === 0) return results;
        const summary = `the results of ${queue} are incomplete: ${lacks.join(", and ")}`;
        const help =
            "call `waitForTasks` first, or retry what failed; `details.results` has the others";
        throw new Incomplete("incomplete", summary, help, { results, missing, forgotten });
    }

    #vanished(count: number): MeshError {
        const summary = `${count} of the tasks of ${this.queue} vanished, and may not have run`;
        const help = "they were cleared, or lost with the former voters; add them again";
        return new MeshError("not_found", summary, help);
    }

    #untilAnswered<T>(read: () => Promise<T>): Promise<T> {
        return this.client.untilAnswered(read, this.signal);
    }

    async wait(): Promise<Queue> {
        const first = await this.#counts();
        let counts = first;
        if (total(counts) === 0) {
            this.client.warn(
                `the queue ${this.queue} has no tasks, so there is nothing to wait for`,
            );
        }
        for (let open; (open = counts.waiting + counts.held);) {
            const [before, path] = [counts, `waits/queues/${escape(this.queue)}`];
            counts = await this.client.wait(path, { unfinished: open }, this.signal);
            // Without a recovery, only finished tasks can go, which matters if nothing else is left.
            let expected = counts.waiting + counts.held ? 0 : open;
            if (counts.epoch !== before.epoch) expected = total(before);
            const lost = expected - total(counts) - forgottenSince(before, counts);
            if (lost > 0) throw this.#vanished(lost);
        }
        const forgotten = forgottenSince(first, counts);
        if (forgotten)
            this.client.warn(`${this.queue} has forgotten ${forgotten} finished tasks meanwhile`);
        counts.failed += counts.forgotten_failed ?? 0;
        return counts;
    }

    /** Waits for a batch, and removes from `ids` what has come. */
    async #followBatch(batch: string, ids: Set<string>): Promise<void> {
        try {
            for (let after: string | undefined; ;) {
                const query = { batch, as_finished: true, after };
                const page = await resultPage(this.client, this.queue, query, this.signal);
                for (const { task } of page.results) ids.delete(task.id);
                if (page.last) return;
                after = page.next;
            }
        } catch (error) {
            // A recovery of the voters has invalidated the cursor, so the caller lists again.
            if (!hasCode(error, "conflict")) throw error;
        }
    }

    async waitForBatch(batch: string): Promise<Queue> {
        // The tasks that were open, and were not seen to finish.
        const unseen = new Set<string>();
        const first = await this.#counts();
        let members;
        for (;;) {
            members = await this.#untilAnswered(() => this.#batch(batch));
            for (const { id } of members) unseen.delete(id);
            const open = members.filter((it) => isOpen(it.state));
            if (open.length === 0) break;
            const absent = new Set(open.map((it) => it.id));
            await this.#followBatch(batch, absent);
            for (const id of absent) unseen.add(id);
        }
        const counts = await this.#untilAnswered(() => this.#counts(batch));
        if (unseen.size > forgottenSince(first, counts)) throw this.#vanished(unseen.size);
        for (const state of STATES)
            counts[state] = members.filter((it) => it.state === state).length;
        counts.failed += counts.forgotten_failed ?? 0;
        return { ...counts, ready: 0 };
    }
}
