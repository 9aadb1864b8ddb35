// A map for short-lived entries, such as requests.
//
// In V8, the discarded storage of a Map or a Set keeps its entries and links to its successor. With
// constant turnover, deleted entries thus survive until a full garbage collection.

/** A map with integer keys. */
export class Table<T extends object> {
    size = 0;
    readonly #values: Record<number, T> = {};
    #lastId = 0;

    get(id: number): T | undefined {
        return this.#values[id];
    }

    set(id: number, value: T): void {
        if (!this.#values[id]) this.size++;
        this.#values[id] = value;
    }

    /** Instead of `set`, for values without an id of their own. Returns one. */
    add(value: T): number {
        this.set(++this.#lastId, value);
        return this.#lastId;
    }

    delete(id: number): boolean {
        if (!this.#values[id]) return false;
        delete this.#values[id];
        this.size--;
        return true;
    }

    /** Returns a copy. */
    values(): T[] {
        return Object.values(this.#values);
    }
}
