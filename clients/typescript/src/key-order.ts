// Keeps the order of a client's calls that add tasks with the same key (ADR 0164). Otherwise an
// upload or a retry would let a later call overtake.

import { abortable, ignore } from "./time.js";

export class KeyOrder {
    /** For each queue and key: settles when its last call has ended, and all before that. */
    readonly #last = new Map<string, Promise<unknown>>();

    /** Runs `add` after the earlier calls with one of `keys`. */
    inTurn<T>(
        queue: string,
        keys: (string | undefined)[],
        signal: AbortSignal | undefined,
        add: () => Promise<T>,
    ): Promise<T> {
        const names = new Set<string>();
        for (const key of keys) if (key !== undefined) names.add(`${queue} ${key}`);
        if (names.size === 0) return add();

        const earlier = Promise.all([...names].flatMap((name) => this.#last.get(name) ?? []));
        const adding = abortable(earlier, signal).then(add);
        const ended = Promise.all([earlier, adding.catch(ignore)]).then(() => {
            for (const name of names) if (this.#last.get(name) === ended) this.#last.delete(name);
        });
        for (const name of names) this.#last.set(name, ended);
        return adding;
    }
}
