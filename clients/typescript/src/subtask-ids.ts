// Makes the tasks of one call of `subtasks`. Each has the same id at every start of a handler.

import { createHash } from "node:crypto";

import type { Prepared, TaskOptions } from "./adding.js";
import type { Data, Input } from "./data.js";
import { GiveUp } from "./endings.js";
import { decodeValue, encodeValue, JSON_TYPE } from "./values.js";

/** The node has the same bound. Checking it here keeps a longer list from being paid in part. */
const MAX_SUBTASKS = 500_000;

export interface SubtaskOptions<I = Input> extends Pick<
    TaskOptions,
    "attempts" | "limit" | "priority"
> {
    /** An item that another call had gives the same result, unless this name differs. A loop passes its round. */
    batch?: string;
    /**
     * Gives a `TaskFailed` in the place of a result, instead of throwing it. The same goes for an
     * item that is an error, or that cannot be sent.
     */
    returnErrors?: boolean;
    /**
     * If a start has other items in place of finished ones, as after a deploy, it warns. With this,
     * the task fails before they are added, and retrying it lets it go on.
     */
    stopIfChanged?: boolean;
    /** How many tokens of a throttle the task of an item takes. The default is 1. */
    weight?: number | ((item: I) => number);
}

/** `formerId` is the one that release 0.1.5 gives it, if that is another one. */
export type Subtask = Prepared & { id: string; formerId?: string | undefined };

export function hash(...parts: (string | Buffer)[]): string {
    const hasher = createHash("sha256");
    for (const part of parts) hasher.update(part);
    return hasher.digest("hex").slice(0, 24);
}

/** Numbers the equal items of one list. */
class Ids {
    readonly #occurrences = new Map<string, number>();

    constructor(private readonly family: string) {}

    next({ data, type }: { data: Data; type: string }): string {
        const key = hash(this.family, `${type} `, data);
        const occurrence = (this.#occurrences.get(key) ?? 0) + 1;
        this.#occurrences.set(key, occurrence);
        return `sub.${hash(`${key} ${occurrence}`)}`;
    }
}

/** The task of each item, or why it gets none. `family` names the parent, the queue and the batch. */
export async function prepare<I extends Input | bigint>(
    family: string,
    items: Iterable<I> | AsyncIterable<I>,
    { attempts, limit, priority, weight, returnErrors }: SubtaskOptions<I>,
): Promise<(Subtask | Error)[]> {
    const [ids, formerIds] = [new Ids(family), new Ids(family)];
    const entries: (Subtask | Error)[] = [];

    for await (const item of items) {
        if (entries.length === MAX_SUBTASKS) throw new GiveUp("a task can have 500,000 subtasks");
        let encoded;
        try {
            if (item instanceof Error) throw item;
            encoded = encodeValue(item);
        } catch (error) {
            if (!returnErrors || !(error instanceof Error)) throw error;
            entries.push(error);
            continue;
        }

        // A date or a URL comes back from a checkpoint as a text, and has to keep its id.
        const { data: body, type } = encoded;
        const isQuoted = type === JSON_TYPE && body[0] === '"';
        const id = ids.next(isQuoted ? encodeValue(decodeValue(body, type)) : encoded);
        const formerId = formerIds.next(encoded);
        const own = {
            id,
            formerId: formerId === id ? undefined : formerId,
            weight: typeof weight === "function" ? weight(item) : weight,
        };
        entries.push({ attempts, limit, priority, body, type, ...own });
    }
    return entries;
}
