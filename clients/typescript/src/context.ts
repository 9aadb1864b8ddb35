// Keeps what one handler stores in an AsyncLocalStorage from the next one.

import { AsyncResource } from "node:async_hooks";

/** The stores of all AsyncLocalStorage instances, as they were when this object was made. */
export class CallerContext {
    readonly #original = new AsyncResource("knhk-mesh.caller");

    /** Runs `work` in a copy, because `enterWith` changes the resource in which it is called. */
    runInCopy<T>(work: () => T): T {
        const copy = this.#original.runInAsyncScope(() => new AsyncResource("knhk-mesh.task"));
        return copy.runInAsyncScope(work);
    }
}
