// Makes the tasks of one call of `subtasks`. The node gives them their ids.

import type { Prepared, TaskOptions } from "./adding.js";
import type { Input } from "./data.js";
import { GiveUp } from "./endings.js";
import { encodeValue } from "./values.js";

/** The node has the same bound. Checking it here keeps a longer list from being paid in part. */
const MAX_SUBTASKS = 500_000;

export interface SubtaskOptions<I = Input> extends Pick<
    TaskOptions,
    "attempts" | "limit" | "priority"
> {
    /**
     * The name of a round. Equal items are numbered across the whole start. Where a checkpoint or a
     * branch makes that number uncertain, the task fails without this.
     */
    batch?: string;
    /**
     * Gives a `TaskFailed` in the place of a result, instead of throwing it. The same goes for an
     * item that is an error, or that cannot be sent.
     */
    returnErrors?: boolean;
    /**
     * If a start has other items in place of finished ones, as after a deploy, the task fails before
     * they are added, and retrying it lets it go on. False adds them. The default is true.
     */
    stopIfChanged?: boolean;
    /** How many tokens of a throttle the task of an item takes. The default is 1. */
    weight?: number | ((item: I) => number);
}

/** The task of each item, or why it gets none. */
export async function prepare<I extends Input | bigint>(
    items: Iterable<I> | AsyncIterable<I>,
    { attempts, limit, priority, weight, returnErrors }: SubtaskOptions<I>,
): Promise<(Prepared | Error)[]> {
    const entries: (Prepared | Error)[] = [];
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

        const { data: body, type } = encoded;
        const own = typeof weight === "function" ? weight(item) : weight;
        entries.push({ attempts, limit, priority, body, type, weight: own });
    }
    return entries;
}
