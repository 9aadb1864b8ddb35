// What calls return: the types of the OpenAPI document, with texts and bytes decoded.

import { decode, type Data, type Wire } from "./data.js";

type With<T, Changes> = Omit<T, keyof Changes> & Changes;

/** Greater than the fences of all earlier holders. It is a bigint only beyond 2^53. */
export type Fence = number | bigint;
/** A single value, a counter, or the members of a set. A counter beyond 2^53 is a bigint. */
export type Value = Data | number | bigint | Data[];

/** A key and its value, which is null after a deletion or an expiry. */
export type Item = With<Wire["Item"], { key: Data; value: Value | null }>;
/** An item with the version for `ifVersion`. */
export type VersionedItem = Item & { version: string };
/** A message on a topic. `reply_to` is the address of its sender. */
export type Message = With<Wire["Message"], { topic: Data; message: Data; reply_to: string }>;
/** A message in an inbox. If it `is_question`, its sender waits for a `reply`. */
export type Letter = With<
    Wire["Letter"],
    { message: Data; reply_to: string; is_question: boolean }
>;
/** A task. In a list, a long body is null, and `body_file` names the file that has it. */
export type Task = With<Wire["Task"], { body: Data | null; result: Data | null }>;
/** A step or a wait of a task. */
export type Step = With<Wire["Step"], { result: Data | null }>;
export type TaskState = "waiting" | "held" | "done" | "failed" | "cancelled";
export type Change = With<Wire["MadeChange"], { name: Data }>;
export type Changes = With<Wire["MadeChanges"], { changes: Change[] }>;
export type Agent = Wire["Agent"];
export type AgentState = Wire["AgentState"];
export type ClaimInfo = Wire["Claim"];
export type CreatedToken = Wire["CreatedToken"];
export type FileInfo = Wire["File"];
export type Found = Wire["Found"];
export type Queue = Wire["Queue"];
export type Reply = Wire["Reply"];
export type Rights = Wire["ClientRights"];
export type Status = Wire["Status"];
export type Summary = Wire["Summary"];
export type Token = Wire["TokenInfo"];
export type WorkerInfo = Wire["Worker"];

function toValue(value: Wire["Item"]["value"]): Value | null {
    if (Array.isArray(value)) return value.map(decode);
    return value !== null && typeof value === "object" ? decode(value) : value;
}

/** @internal */
export function toItem(item: Wire["Item"]): Item {
    return { ...item, key: decode(item.key), value: toValue(item.value) };
}

function replyTo({ sender, sender_agent }: Wire["Message"] | Wire["Letter"]): string {
    return sender_agent ? `${sender_agent}@${sender}` : sender;
}

/** @internal */
export function toMessage(it: Wire["Message"]): Message {
    return { ...it, topic: decode(it.topic), message: decode(it.message), reply_to: replyTo(it) };
}

/** @internal */
export function toLetter(it: Wire["Letter"]): Letter {
    const is_question = it.answer_by_ms != null;
    return { ...it, message: decode(it.message), reply_to: replyTo(it), is_question };
}

/** @internal */
export function toTask(task: Wire["Task"]): Task {
    const [body, result] = [task.body, task.result].map((it) => (it === null ? null : decode(it)));
    return { ...task, body: body ?? null, result: result ?? null };
}

/** @internal Whether a task in this state is unfinished. */
export function isOpen(state: string | undefined): boolean {
    return state === "waiting" || state === "held";
}

/** @internal Whether it is only the placeholder for a task that a damaged disk has lost. */
export function isLost(task: Wire["Task"]): boolean {
    return task.lost ?? false;
}

/**
 * Whether it stands for a task whose id a damaged disk has lost. The leader lists those with each
 * batch that may lack them.
 */
export function hasLostId(task: Wire["Task"]): boolean {
    return task.id.startsWith("lost.") && isLost(task);
}
