// The errors of the node and of the client, which have the same form.

/** A request failed. Programs can rely on `code`, and `help` says what to do. */
export class MeshError extends Error {
    override name = "MeshError";

    constructor(
        readonly code: string,
        /** What went wrong. `message` is this and `help`. */
        readonly summary: string,
        readonly help: string,
        readonly details: Record<string, unknown> = {},
    ) {
        super(`${summary}; ${help}`);
    }
}

/** Somebody else has the claim, and `details.holder` says who. */
export class Taken extends MeshError {
    override name = "Taken";
}

/** The claim is done, so it is of no use to wait for it. */
export class Done extends Taken {
    override name = "Done";
}

/** The claim or task could not be kept, so somebody else may do the work. */
export class Lost extends MeshError {
    override name = "Lost";
}

/** The queue has no task for this worker. */
export class Empty extends MeshError {
    override name = "Empty";
}

/**
 * Some results of a queue are missing. `details.results` has the others, `details.missing` the
 * reason for each id without one, and `details.forgotten` the number of tasks that the queue no
 * longer knows.
 */
export class Incomplete extends MeshError {
    override name = "Incomplete";
}

/**
 * A stream has skipped `details.count` items, or an unknown number if that is 0. It goes on if it
 * is read again.
 */
export class Missed extends MeshError {
    override name = "Missed";
}

/** A task has no result. The code is `failed` or `cancelled`, and `details` has `id` and `traceback`. */
export class TaskFailed extends MeshError {
    override name = "TaskFailed";
}

/** Transient errors: they end when the leaders have held an election, or the node is less busy. */
export const TRANSIENT = ["no_majority", "no_leaders", "partitioned", "busy", "timeout"];
/** The errors of a node that is stopping or down. */
export const STOPPING = ["unreachable", "left"];
/** After these errors it is of no use to repeat the end of a lease. */
export const FINAL = [
    ...["usage", "conflict", "too_large", "denied", "unauthorized"],
    ...["quota_exceeded", "no_store", "disk_full", "older_node"],
];

export function hasCode(error: unknown, ...codes: string[]): error is MeshError {
    return error instanceof MeshError && codes.includes(error.code);
}

/** The code of an error of the operating system, such as `ENOENT`. */
export function errno(error: unknown): string {
    return (error as NodeJS.ErrnoException | undefined)?.code ?? "";
}

/** Returns undefined instead of the error `not_found`. */
export async function ifFound<T>(answer: Promise<T>): Promise<T | undefined> {
    try {
        return await answer;
    } catch (error) {
        if (!hasCode(error, "not_found")) throw error;
    }
}

export function unreachable(why: string, help = "check it with `knhk-mesh status`"): MeshError {
    return new MeshError("unreachable", `the node is not reachable: ${why}`, help);
}

export function timedOut(): MeshError {
    const help = "check it with `knhk-mesh status`; a write may still have happened";
    return new MeshError("timeout", "the node did not answer in time", help);
}

export function closed(): MeshError {
    return new MeshError("usage", "the mesh is closed", "connect again");
}

export function parseError(body: string): MeshError {
    let fields: Record<string, unknown> | undefined;
    try {
        fields = (JSON.parse(body) as { error?: typeof fields }).error;
    } catch {
        // It is reported below.
    }
    const { code, message, help, ...details } = fields ?? {};
    if (typeof code !== "string" || typeof message !== "string" || typeof help !== "string") {
        const summary = `the answer is not that of a node: ${JSON.stringify(body.slice(0, 200))}`;
        return new MeshError("failed", summary, "check the node with `knhk-mesh status`");
    }
    if (code === "taken") {
        // The node names a flag of the command line.
        const own = "take another task, or wait for this one with the option `wait`";
        return new Taken(code, message, own, details);
    }
    const Kind = code === "done" ? Done : code === "lost" ? Lost : MeshError;
    return new Kind(code, message, help, details);
}

/** Escapes the control characters of a text from others, which a terminal would obey. */
export function printable(text: string): string {
    const escape = (char: string): string =>
        `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`;
    return text.replace(/[^\P{Cc}\t\n]/gu, escape);
}
