// The failed tasks of a queue, by their errors. The node groups them by a cause, which has a `*`
// for each number. But `HTTP 429` and `HTTP 401` need different remedies, so the page divides a
// group by its status codes.

import { encode, get, use, useGet } from "./api.js";
import { mainLine, number } from "./format.js";
import { keyOf } from "./work.js";

// Dividing a group takes a request for every 100 tasks. Of a larger one, only these are read.
const MAX_DIVIDED = 1000;
const CODE =
    /\b(?:http(?:\/[\d.]+)?|status|status_code|code|errno|error|signal)\W{1,3}(\d{1,3})\b/gi;

// The status codes in an error, such as "429", or "1 429" for "exit status: 1: HTTP 429".
export function codesOf(error) {
    const codes = [];
    for (const [, code] of mainLine(error ?? "").matchAll(CODE)) codes.push(code);
    return codes.join(" ") || "none";
}

// Returns the parts of a group that have the same codes, the largest first.
async function divide({ name, scope }, cause, signal) {
    const parts = new Map();
    let [after, read] = [0, 0];
    while (after !== null && read < MAX_DIVIDED) {
        signal.throwIfAborted();
        const query = { scope, state: "failed", cause, after };
        const { tasks, next } = await get(`search/${encode(name)}`, query);
        for (const { id, error } of tasks) {
            const [codes, example] = [codesOf(error), mainLine(error ?? "")];
            if (!parts.has(codes)) parts.set(codes, { cause, codes, count: 0, task: id, example });
            const part = parts.get(codes);
            part.count += 1;
            if (example !== part.example) part.remark = "and similar";
        }
        [after, read] = [next, read + tasks.length];
    }
    return { read, parts: [...parts.values()].sort((a, b) => b.count - a.count) };
}

// The rows for one group of the node. A `remark` says that `example` is not the error of all.
function useParts(queue, group) {
    if (group.count === 1 || !group.cause.includes("*")) return [group];
    const undivided = [{ ...group, remark: "and similar" }];
    if (codesOf(group.example) === "none") return undivided;

    const key = JSON.stringify(["codes", keyOf(queue), group.cause]);
    const load = (_, signal) => divide(queue, group.cause, signal);
    const version = Math.min(group.count, MAX_DIVIDED + 1);
    const { data, error } = use(key, load, { version, every: 3000, unchanged: 60_000 });
    if (error || !data?.read) return undivided;
    if (group.count <= MAX_DIVIDED) return data.parts;

    const [{ count, task, example }] = data.parts;
    const remark = `and similar: ${number(count)} of the first ${number(data.read)} have this code`;
    return [{ ...group, task, example, remark }];
}

// Returns the groups as `data`, the largest first.
export function useFailures(queue) {
    if (queue.failed === 0) return { data: [] };
    const options = { version: queue.failed, every: 3000 };
    const path = `failures/${encode(queue.name)}`;
    const { data, error } = useGet(path, { scope: queue.scope }, options);
    const groups = data?.flatMap((group) => useParts(queue, group));
    return { data: groups?.sort((a, b) => b.count - a.count), error };
}
