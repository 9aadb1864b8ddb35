// Adds tasks to queues.

import { randomBytes } from "node:crypto";
import type { Client } from "./client.js";
import { asBytes, escape, requireList, type Data, type Input, type Wire } from "./data.js";
import { hasCode, MeshError, STOPPING, TRANSIENT } from "./errors.js";
import { MAX_BATCH_BYTES, MAX_BATCH_TASKS } from "./merging.js";
import { formerJson } from "./numbers.js";
import { requireOptions } from "./options.js";
import { MAX_INLINE, PARALLEL_LOADS, store } from "./payloads.js";
import type { Session } from "./session.js";
import { ms, type Abortable, type Duration } from "./time.js";
import { JSON_TYPE, serialize } from "./values.js";

/** A list without ids is added in chunks, each with so many bytes of long bodies. */
const CHUNK_BYTES = 8 << 20;

export interface TaskOptions {
    /** The earlier tasks or batches that have to be done first. */
    after?: readonly string[];
    /** How often it may be tried. The default is 3. */
    attempts?: number;
    /** How long an attempt may take. The default is 30 minutes. */
    limit?: Duration;
    /** A higher one is taken first. The default is 0. */
    priority?: number;
    /** How long it waits before it can be taken. */
    delay?: Duration;
    /** How many tokens of a throttle each attempt takes. The default is 1. */
    weight?: number;
    /** The tasks of a queue with the same key run one at a time, in the order of adding. */
    key?: string;
}

export const TASK_OPTIONS = [
    "after",
    "attempts",
    "limit",
    "priority",
    "delay",
    "weight",
    "key",
] as const;
const OWN_OPTIONS = ["id", ...TASK_OPTIONS];

/** A task for `addTasks` with an id or options of its own. */
export class NewTask {
    constructor(
        readonly body: Input,
        readonly options: TaskOptions & { id?: string } = {},
    ) {
        requireOptions(options, OWN_OPTIONS);
    }
}

/** Refuses an object such as `{ id, body }`, which could be meant as a body or as a task. */
function toNewTask(task: Input | NewTask): NewTask {
    if (task instanceof NewTask) return task;
    if (typeof task === "object" && task !== null && "body" in task) {
        const others = Object.keys(task).filter((name) => name !== "body");
        if (others.length > 0 && others.every((name) => OWN_OPTIONS.includes(name))) {
            const names = others.join(", ");
            throw new TypeError(
                `{ ${names}, body } is ambiguous: pass new NewTask(body, { ${names} }), ` +
                    "or new NewTask(object) if the whole object is the body",
            );
        }
    }
    return new NewTask(task);
}

export interface AddTasksOptions extends TaskOptions, Abortable {
    /** With `"x"`, the ids are `x-1`, `x-2` and so on, and `after: ["x"]` waits for them all. */
    batch?: string;
}

export type Prepared = TaskOptions & { id?: string | undefined; body: Data; type?: string };

export function abbreviate(ids: string[]): string {
    return ids.slice(0, 3).join(", ") + (ids.length > 3 ? ` and ${ids.length - 3} more` : "");
}

/** All fields but the id and the body. */
export function optionFields(task: Prepared): object {
    requireList("after", task.after);
    if (task.key !== undefined && typeof task.key !== "string")
        throw new TypeError("a key is a text: pass String(key)");
    return {
        after: task.after,
        attempts: task.attempts,
        limit_ms: ms(task.limit),
        priority: task.priority || undefined,
        delay_ms: ms(task.delay) || undefined,
        weight: task.weight && Math.ceil(task.weight),
        body_type: task.type,
        key: task.key,
    };
}

async function toFields(
    client: Client,
    queue: string,
    task: Prepared,
    signal?: AbortSignal,
): Promise<object> {
    const options = optionFields(task);
    // With an id, a repetition adds nothing twice.
    const id = task.id ?? randomBytes(8).toString("hex");
    return { id, ...options, ...(await store(client, queue, "body", task.body, signal)) };
}

function post(
    client: Client,
    queue: string,
    json: { tasks: object[]; check?: true },
    signal?: AbortSignal,
): Promise<Wire["Added"][]> {
    return client.askRetrying("POST", `queues/${escape(queue)}`, { json, signal });
}

/** Adds one task, in the same request as the others that are added at this moment. */
export async function addWithOthers(
    { client, additions }: Session,
    queue: string,
    task: object,
    signal?: AbortSignal,
): Promise<Wire["Added"]> {
    const bytes = Buffer.byteLength(JSON.stringify(task));
    try {
        const added = await additions.join(
            queue,
            task,
            bytes,
            (tasks) => post(client, queue, { tasks }, signal),
            signal,
        );
        if (added) return added;
    } catch (error) {
        // A request is refused as a whole, so each task then asks for its own answer.
        if (hasCode(error, ...TRANSIENT, ...STOPPING)) throw error;
    }

    const [own] = (await post(client, queue, { tasks: [task] }, signal)) as [Wire["Added"]];
    return own;
}

export async function addOne(
    session: Session,
    queue: string,
    body: Input,
    options: NewTask["options"] & Abortable,
): Promise<string> {
    const { client } = session;
    const task = await toFields(
        client,
        queue,
        { ...options, body: serialize(body) },
        options.signal,
    );
    return (await addWithOthers(session, queue, task, options.signal)).id;
}

export async function addMany(
    client: Client,
    queue: string,
    tasks: Iterable<Input | NewTask> | AsyncIterable<Input | NewTask>,
    { batch, signal, ...common }: AddTasksOptions,
): Promise<string[]> {
    requireList("tasks", tasks);
    // An iterator may be slow or endless, so it is checked and added in groups.
    const isLazy = batch === undefined && ("next" in tasks || Symbol.asyncIterator in tasks);
    const [added, group]: [string[], Prepared[]] = [[], []];
    try {
        for await (const it of tasks) {
            const { body, options } = toNewTask(it);
            if (batch !== undefined && options.id !== undefined) {
                throw new MeshError(
                    "usage",
                    `${options.id} is an id in a batch`,
                    "pass either ids or batch",
                );
            }
            const id = batch === undefined ? options.id : `${batch}-${group.length + 1}`;
            // An option that is undefined must not override the common one.
            const own = Object.entries(options).filter(([, value]) => value !== undefined);
            group.push({ ...common, ...Object.fromEntries(own), id, body: serialize(body) });
            if (isLazy && group.length === MAX_BATCH_TASKS) {
                await addGroup(client, queue, group.splice(0), added, signal);
            }
        }
        await addGroup(client, queue, group, added, signal);
    } catch (error) {
        if (error instanceof MeshError) error.details.added = added;
        throw error;
    }
    return added;
}

/** The ids of `tasks` that the queue has with another body. */
export async function differing(client: Client, queue: string, tasks: object[]): Promise<string[]> {
    const answers = await post(client, queue, { tasks, check: true });
    return answers.filter((it) => it.differs).map((it) => it.id);
}

/** A task that the queue has from release 0.1.3 keeps the JSON in which that wrote its value. */
export async function withStoredBodies(
    client: Client,
    queue: string,
    group: Prepared[],
    signal?: AbortSignal,
): Promise<Prepared[]> {
    const former = new Map<string | undefined, Prepared>();
    for (const task of group) {
        if (task.id === undefined || task.type !== JSON_TYPE) continue;
        const body = formerJson(task.body.toString());
        if (body !== task.body) former.set(task.id, { ...task, body });
    }

    for (const tasks of await toParts(client, queue, [...former.values()], signal)) {
        for (const answer of await post(client, queue, { tasks, check: true }, signal)) {
            if (answer.new || answer.differs) former.delete(answer.id);
        }
    }
    return group.map((task) => former.get(task.id) ?? task);
}

function refuseDiffering(queue: string, answers: Wire["Added"][]): void {
    const ids = answers.filter((it) => it.differs).map((it) => it.id);
    if (ids.length === 0) return;
    const summary = `${queue} has another body under ${abbreviate(ids)}`;
    throw new MeshError("conflict", summary, "choose new ids, or clear the queue", { ids });
}

async function addGroup(
    client: Client,
    queue: string,
    group: Prepared[],
    added: string[],
    signal?: AbortSignal,
): Promise<void> {
    const bodies = new Map<string, Data>();
    for (const { id, body } of group) {
        if (id === undefined) continue;
        const other = bodies.get(id);
        if (other !== undefined && !asBytes(other).equals(asBytes(body))) {
            const summary = `the list has the id ${id} with two bodies, so nothing was added`;
            throw new MeshError("conflict", summary, "give each task its own id", { ids: [id] });
        }
        bodies.set(id, body);
    }
    // Ids have to be compared before any task is added, which needs all bodies.
    for (const chunk of bodies.size > 0 ? [group] : uploadChunks(group)) {
        const parts = await toParts(client, queue, chunk, signal);
        const checked = [];
        for (const tasks of bodies.size > 0 ? parts : []) {
            checked.push(...(await post(client, queue, { tasks, check: true }, signal)));
        }
        refuseDiffering(queue, checked);
        for (const part of parts) added.push(...(await addPart(client, queue, part, signal)));
    }
}

/** Splits a list with many long bodies, so that workers begin while the rest is uploaded. */
function uploadChunks(group: Prepared[]): Prepared[][] {
    const chunks: Prepared[][] = [[]];
    let [bytes, uploads] = [0, 0];
    for (const task of group) {
        if (bytes >= CHUNK_BYTES && uploads >= PARALLEL_LOADS) {
            chunks.push([]);
            [bytes, uploads] = [0, 0];
        }
        chunks.at(-1)?.push(task);
        if (task.body.length > MAX_INLINE) {
            bytes += task.body.length;
            uploads++;
        }
        // A wrong option in a later chunk has to fail before the first one is added.
        if (chunks.length > 1) optionFields(task);
    }
    return chunks;
}

/** The fields of each task. It uploads several long bodies at a time, since each waits for disks. */
async function allFields(
    client: Client,
    queue: string,
    group: Prepared[],
    signal?: AbortSignal,
): Promise<object[]> {
    const all: object[] = [];
    const rest = group.entries();
    let hasFailed = false;
    const convert = async (): Promise<void> => {
        for (const [at, task] of rest) {
            if (hasFailed) return;
            try {
                all[at] = await toFields(client, queue, task, signal);
            } catch (error) {
                hasFailed = true;
                throw error;
            }
        }
    };
    await Promise.all(Array.from({ length: Math.min(group.length, PARALLEL_LOADS) }, convert));
    return all;
}

/** Uploads long bodies, and splits the tasks into requests that a node takes. */
export async function toParts(
    client: Client,
    queue: string,
    group: Prepared[],
    signal?: AbortSignal,
): Promise<object[][]> {
    const parts: object[][] = [];
    let size = Infinity;
    for (const fields of await allFields(client, queue, group, signal)) {
        if (size >= MAX_BATCH_BYTES || parts.at(-1)?.length === MAX_BATCH_TASKS) {
            parts.push([]);
            size = 0;
        }
        parts.at(-1)?.push(fields);
        size += JSON.stringify(fields).length;
    }
    return parts;
}

export async function addPart(
    client: Client,
    queue: string,
    tasks: object[],
    signal?: AbortSignal,
): Promise<string[]> {
    const answers = await post(client, queue, { tasks }, signal);
    refuseDiffering(queue, answers);
    return answers.map((it) => it.id);
}
