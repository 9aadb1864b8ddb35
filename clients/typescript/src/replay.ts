// Compares the calls of `subtasks` in one start of a handler with its earlier starts (ADR 0165).
// The Rust library and the Python client have the same rules.

import type { Wire } from "./data.js";

/**
 * What a call has got that an earlier one has had: some results, as a program may intend; or those
 * of the same list, in a round that the checkpoint has let this start skip.
 */
export type Reuse = "none" | "shared" | "earlier round";

type Earlier = Wire["EarlierStarts"];

/** The subtasks that one start has asked for. */
export class Replay {
    /** It may skip the subtasks of attempts before this fence. */
    since = 0;
    replaced = 0;
    /** The fence of the attempt that has added the newest subtask that it has read. */
    newest = 0;
    readonly #seen = new Set<string>();
    /** By queue: how many those are, and how many are not older than the checkpoint. */
    readonly #asked = new Map<string, { all: number; recent: number }>();
    #hasEndedRound = false;
    /** Whether it has read a subtask from before the checkpoint, and so skips no rounds. */
    #readsFromStart = false;

    constructor(private readonly checkpointFence: number) {}

    /** Until a handler has looked at its checkpoint, it has skipped nothing because of it. */
    noteCheckpointRead(): void {
        this.since = this.checkpointFence;
    }

    noteEndOfRound(): void {
        this.#hasEndedRound = this.newest > 0;
    }

    /** `hasName` is whether the call has a `batch`, which should name its round. */
    noteRead(queue: string, call: number, hasName: boolean, tasks: Wire["Task"][]): Reuse {
        const skipsRounds = this.#hasEndedRound && !this.#readsFromStart;
        let reuse: Reuse = "none";
        for (const task of tasks) {
            const fence = task.parent_fence ?? this.checkpointFence;
            const [isOld, isOwn] = [fence < this.checkpointFence, task.call === call];
            const mayBeSkipped = fence < this.since;
            const mayBeOldRound = !hasName || (isOwn && this.#hasEndedRound);
            const isShared = (mayBeSkipped && mayBeOldRound) || this.#seen.has(task.id);
            if (mayBeSkipped && isOwn && skipsRounds && !hasName) reuse = "earlier round";
            else if (isShared && reuse === "none") reuse = "shared";

            // Sharing a result says nothing about skipped rounds.
            this.#readsFromStart ||= isOld && isOwn;
            this.newest = Math.max(this.newest, fence);
            this.noteAsked(queue, task.id, isOld);
        }
        return reuse;
    }

    noteAsked(queue: string, id: string, isOld = false): void {
        if (this.#seen.has(id)) return;
        this.#seen.add(id);

        const asked = this.#asked.get(queue) ?? { all: 0, recent: 0 };
        asked.all++;
        if (!isOld) asked.recent++;
        this.#asked.set(queue, asked);
    }

    #unreadIn(queue: string, { subtasks }: Earlier): number {
        const added = Object.hasOwn(subtasks, queue) ? subtasks[queue] : undefined;
        const asked = this.#asked.get(queue)?.[this.since > 0 ? "recent" : "all"];
        return Math.max(0, (added ?? 0) - (asked ?? 0));
    }

    /** How many subtasks of the earlier starts it has not asked for. */
    skipped(earlier: Earlier): number {
        let skipped = 0;
        for (const queue of Object.keys(earlier.subtasks))
            skipped += this.#unreadIn(queue, earlier);
        return skipped;
    }

    /** How many of those it is still expected to ask for. */
    unread(earlier: Earlier): number {
        return Math.max(0, this.skipped(earlier) - earlier.skipped);
    }

    /** Notes that a call adds tasks without those. Returns how many they would replace. */
    noteAdding(queue: string, earlier: Earlier): number {
        const replaced = Math.min(this.unread(earlier), this.#unreadIn(queue, earlier));
        this.replaced = Math.max(this.replaced, replaced);
        return replaced;
    }
}
