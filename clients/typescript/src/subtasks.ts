// The tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159).

import { toParts } from "./adding.js";
import type { Client } from "./client.js";
import { escape, requireList, type Input, type Wire } from "./data.js";
import { GiveUp, NeedsInput, RetryLater, WaitingForSubtasks, type Ending } from "./endings.js";
import { hasCode, TaskFailed } from "./errors.js";
import { outcomeOf } from "./futures.js";
import { taskPath } from "./logs.js";
import { MAX_BATCH_TASKS } from "./merging.js";
import { isLost, isOpen } from "./models.js";
import { requireOptions } from "./options.js";
import { PARALLEL_LOADS } from "./payloads.js";
import { Replay } from "./replay.js";
import type { Start } from "./start.js";
import { hash, prepare, type Subtask, type SubtaskOptions } from "./subtask-ids.js";
import { ignore, now } from "./time.js";

export type { SubtaskOptions } from "./subtask-ids.js";

/** How many of the calls that have returned the node wants to know. */
const MAX_READ_CALLS = 256;
/**
 * Other branches get twice the time of the longest earlier start to ask for their subtasks again, and
 * this much more.
 */
const BRANCH_MARGIN = 2000;
const REPEATED =
    "this call of `subtasks` has the same items as one before the last checkpoint, so the next " +
    "start could not tell them apart: pass the round as `batch`";
/** The voters look for this in the error of an attempt, so it must not change. */
const STOPPED = "this start would add subtasks in place of finished ones";

const OPTIONS = [
    "batch",
    "returnErrors",
    "stopIfChanged",
    "weight",
    "attempts",
    "limit",
    "priority",
];

/** The queues for which this process has warned of shared results. */
const warnedOfSharing = new Set<string>();

function callOf(ids: string[]): number {
    return parseInt(hash(ids.join()).slice(0, 8), 16);
}

/** The calls of `subtasks` in one attempt. */
export class Subtasks {
    readonly #replay: Replay;
    #earlier: Promise<Wire["EarlierStarts"]> | undefined;
    /** The `since` for which that was asked. */
    #earlierSince = 0;
    /** The calls that have found all their subtasks finished. */
    readonly #readCalls = new Set<number>();
    /** How often each list was asked for, and how many checkpoints were saved before the first. */
    readonly #asked = new Map<string, { times: number; checkpoints: number }>();
    readonly #failures = new WeakSet<Error>();
    #checkpoints = 0;

    constructor(
        private readonly client: Client,
        private readonly parentQueue: string,
        private readonly parent: Wire["Task"],
        private readonly start: Start,
        private readonly signal: AbortSignal,
        private readonly hasReadCheckpoint: () => boolean,
    ) {
        this.#replay = new Replay(parent.checkpoint_fence ?? 0);
    }

    noteCheckpoint(): void {
        this.#checkpoints++;
        // A checkpoint beside a running call is that of one branch.
        if (this.start.running === 0) this.#replay.noteEndOfRound();
    }

    /** A further attempt would meet the failure of a subtask again, so that one is final. */
    asFinal(error: unknown): unknown {
        if (!(error instanceof TaskFailed && this.#failures.has(error))) return error;
        return new GiveUp(error.summary, { cause: error });
    }

    /** Adds to the ending of a start what the node has to know of its calls. */
    async describeCalls({ fields }: WaitingForSubtasks): Promise<void> {
        const calls = [...this.#readCalls];
        // A wait names only the last calls, and the voters look for this one.
        const earlier = await this.#earlier?.catch(ignore);
        const last = earlier?.last_call;
        if (last != null && this.#readCalls.has(last)) calls.push(last);

        const skipped = earlier ? this.#replay.skipped(earlier) : 0;
        fields.read_calls = calls.slice(-MAX_READ_CALLS);
        if (skipped > 0) Object.assign(fields, { skipped, replaced: this.#replay.replaced });
    }

    /** Warns if the task pauses again, and has only read results of the last time. */
    async warnIfStale(ending: Ending): Promise<void> {
        const lastQuestion = this.parent.replies?.at(-1)?.question;
        const asksAgain = ending instanceof NeedsInput && ending.message === lastQuestion;
        if (!(asksAgain || ending instanceof RetryLater) || this.#replay.newest === 0) return;

        const earlier = await this.#earlierStarts().catch(ignore);
        if (!earlier || this.#replay.newest >= earlier.paused_fence) return;
        this.#warn(
            "pauses again, and its subtasks have not run since the last time. If they should, " +
                "pass the round as `batch`",
        );
    }

    #warn(text: string): void {
        this.client.warn(`the task ${this.parent.id} of ${this.parentQueue} ${text}`);
    }

    /** Returns undefined if the handler has to leave. */
    async readOrAdd<I extends Input | bigint>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options: SubtaskOptions<I>,
    ): Promise<unknown[] | undefined> {
        requireList("items", items);
        requireOptions(options, OPTIONS);
        const { id, added_ms } = this.parent;
        const family = JSON.stringify([this.parentQueue, id, added_ms, queue, options.batch]);
        const entries = await prepare(family, items, options);
        const tasks = entries.filter((it): it is Subtask => !(it instanceof Error));

        this.#numberRepetition(tasks);
        await this.#keepFormerIds(queue, tasks);

        const ids = tasks.map((it) => it.id);
        const call = callOf([...ids].sort());
        const finished = await this.#readFinished(queue, tasks);
        this.#noteRead(queue, call, options.batch !== undefined, finished);
        if (finished.length === tasks.length) {
            // Release 0.1.5 has named its waits by the ids in their order.
            this.#readCalls.add(call).add(callOf(ids));
            const outcomes = (await this.#outcomes(queue, finished, options)).values();
            return entries.map((it) => (it instanceof Error ? it : outcomes.next().value));
        }

        const missing = tasks.slice(finished.length);
        await this.#checkForChanges(queue, missing, options.stopIfChanged ?? false);
        if (this.start.ending instanceof GiveUp) return undefined;

        await this.#add(queue, call, missing);
        this.start.ending ??= new WaitingForSubtasks();
        // The next start names only its last calls, so the wait names the last one too.
        if (this.start.ending instanceof WaitingForSubtasks) this.start.ending.fields.call = call;
        return undefined;
    }

    /** Gives a repeated list other ids, so that it runs again. */
    #numberRepetition(tasks: Subtask[]): void {
        const name = hash(tasks.map((it) => it.id).join());
        const asked = this.#asked.get(name) ?? { times: 0, checkpoints: this.#checkpoints };
        this.#asked.set(name, asked);
        if (tasks.length > 0 && asked.checkpoints !== this.#checkpoints) throw new GiveUp(REPEATED);

        asked.times++;
        if (asked.times === 1) return;
        for (const task of tasks) {
            task.id += `.${asked.times}`;
            task.formerId &&= `${task.formerId}.${asked.times}`;
        }
    }

    /** A subtask that release 0.1.5 has added keeps its id. */
    async #keepFormerIds(queue: string, tasks: Subtask[]): Promise<void> {
        const existing = await this.#existing(
            queue,
            tasks.flatMap((it) => it.formerId ?? []),
        );
        for (const task of tasks) {
            if (task.formerId && existing.has(task.formerId)) task.id = task.formerId;
        }
    }

    #noteRead(queue: string, call: number, hasName: boolean, finished: Wire["Task"][]): void {
        if (this.hasReadCheckpoint()) this.#replay.noteCheckpointRead();
        const reuse = this.#replay.noteRead(queue, call, hasName, finished);
        this.start.noteProgress();

        // The checkpoint of one branch ends no round of another.
        if (reuse === "earlier round" && !this.start.hasBranches) throw new GiveUp(REPEATED);
        if (reuse === "none" || warnedOfSharing.has(this.parentQueue)) return;

        warnedOfSharing.add(this.parentQueue);
        this.#warn(
            "gets a result that an earlier call of `subtasks` has had. If that subtask should " +
                "run again, pass the round as `batch`. This is logged once for each queue",
        );
    }

    #earlierStarts(): Promise<Wire["EarlierStarts"]> {
        if (this.hasReadCheckpoint()) this.#replay.noteCheckpointRead();
        if (this.#earlierSince !== this.#replay.since) this.#earlier = undefined;
        this.#earlierSince = this.#replay.since;

        const { client, signal } = this;
        const path = taskPath("starts", this.parentQueue, this.parent.id);
        const request = { query: { since: this.#replay.since }, signal };
        const ask = (): Promise<Wire["EarlierStarts"]> => client.ask("GET", path, request);
        return (this.#earlier ??= client.untilAnswered(ask, signal));
    }

    /** Warns or stops if the `missing` tasks would replace finished ones. */
    async #checkForChanges(queue: string, missing: Subtask[], stops: boolean): Promise<void> {
        const replay = this.#replay;
        let earlier = await this.#earlierStarts();
        if (replay.unread(earlier) === 0) return;

        const existing = await this.#existing(
            queue,
            missing.map((it) => it.id),
        );
        for (const id of existing) replay.noteAsked(queue, id);
        this.start.noteProgress();

        // Other branches may not have reached their calls yet.
        const patience = 2 * earlier.longest_ms + BRANCH_MARGIN;
        const deadline = this.start.began + Math.min(patience, this.parent.limit_ms / 2);
        while (replay.unread(earlier) > 0 && now() < deadline) {
            await this.start.progress(deadline - now());
            earlier = await this.#earlierStarts();
        }

        const isFirst = replay.replaced === 0;
        const count = existing.size < missing.length ? replay.noteAdding(queue, earlier) : 0;
        const why =
            `(${count} in ${queue}) that it has not asked for again, ` +
            "as after a deploy that changes their items";
        if (count > 0 && stops && !earlier.may_replace) {
            const retry = `knhk-mesh task retry ${this.parentQueue} ${this.parent.id}`;
            const remedy = `\`${retry}\` lets it continue, and later subtasks can then run again`;
            this.start.ending = new GiveUp(`${STOPPED} ${why}. ${remedy}`);
        } else if (count > 0 && isFirst) {
            const remedy = "`stopIfChanged` stops such a task";
            this.#warn(`adds subtasks in place of finished ones ${why}. ${remedy}`);
        }
    }

    async #existing(queue: string, ids: string[]): Promise<Set<string>> {
        const existing = new Set<string>();
        for (let at = 0; at < ids.length; at += MAX_BATCH_TASKS) {
            const tasks = ids.slice(at, at + MAX_BATCH_TASKS).map((id) => ({ id }));
            const json = { tasks, check: true };
            for (const it of await this.#post<Wire["Added"][]>(`queues/${escape(queue)}`, json)) {
                if (!it.new) existing.add(it.id);
            }
        }
        return existing;
    }

    /** Reads the tasks up to the first one that is unfinished or missing. */
    async #readFinished(queue: string, tasks: Subtask[]): Promise<Wire["Task"][]> {
        const finished: Wire["Task"][] = [];
        while (finished.length < tasks.length) {
            const next = tasks.slice(finished.length, finished.length + MAX_BATCH_TASKS);
            const json = { ids: next.map((it) => it.id), wait_ms: 0 };
            let page;
            try {
                page = await this.#post<Wire["Task"][]>(`results/${escape(queue)}`, json);
            } catch (error) {
                if (hasCode(error, "not_found")) break;
                throw error;
            }

            for (const task of page) {
                if (isOpen(task.state) || isLost(task)) return finished;
                finished.push(task);
            }
        }
        return finished;
    }

    async #add(queue: string, call: number, all: Subtask[]): Promise<void> {
        const { id, fence } = this.parent;
        const parent = { queue: this.parentQueue, id, fence, call };
        const path = `queues/${escape(queue)}`;

        for (let at = 0; at < all.length; at += MAX_BATCH_TASKS) {
            const group = all.slice(at, at + MAX_BATCH_TASKS);
            for (const tasks of await toParts(this.client, queue, group, this.signal)) {
                try {
                    const answers = await this.#post<Wire["Added"][]>(path, { tasks, parent });
                    // An item from a checkpoint has the id of a task whose body may differ. The node
                    // refuses the whole part then.
                    if (answers.some((it) => it.differs)) {
                        const added = tasks.filter((_, index) => answers[index]?.new);
                        await this.#post(path, { tasks: added, parent });
                    }
                } catch (cause) {
                    // The next attempt would meet the same bound.
                    if (hasCode(cause, "too_large")) throw new GiveUp(cause.message, { cause });
                    throw cause;
                }
            }
        }
    }

    async #outcomes(
        queue: string,
        finished: Wire["Task"][],
        { returnErrors }: Pick<SubtaskOptions, "returnErrors">,
    ): Promise<unknown[]> {
        const outcomes = [];
        for (let at = 0; at < finished.length; at += PARALLEL_LOADS) {
            const group = finished.slice(at, at + PARALLEL_LOADS);
            const loading = group.map((task) => outcomeOf(this.client, queue, task, this.signal));
            for (const outcome of await Promise.all(loading)) {
                if (outcome instanceof Error) this.#failures.add(outcome);
                if (outcome instanceof Error && !returnErrors) throw outcome;
                outcomes.push(outcome);
            }
        }
        return outcomes;
    }

    /** An election must not cost an attempt. */
    #post<T>(path: string, json: object): Promise<T> {
        const { client, signal } = this;
        return client.untilAnswered(() => client.ask<T>("POST", path, { json, signal }), signal);
    }
}
