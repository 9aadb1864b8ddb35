// Finds the tasks of a queue. The node searches only ids, errors, and the bodies and results that
// are not files. So the page reads the tasks itself for a search that also covers the rest.

import { encode, get, use } from "./api.js";
import { codesOf } from "./failures.js";
import { bytesOf, decode } from "./format.js";
import { readFile } from "./payloads.js";
import { fileOf, keyOf, totalOf, versionOf } from "./work.js";

export const PAGE_SIZE = 25;
// Unless somebody asks for everything, the page reads only queues of up to this many tasks, and
// this much of each file.
const MAX_READ_TASKS = 1000;
export const MAX_READ_BYTES = 1 << 20;
// After this many steps, a search shows what it has, and offers the rest as its next page.
const MAX_STEPS = 32;

function hasInline(task, wanted) {
    const texts = [task.id, task.key, task.question, task.error, task.body, task.result];
    for (const { question, text } of task.replies ?? []) texts.push(question, text);

    for (const data of texts.filter(Boolean)) {
        const text = typeof data === "string" ? data : decode(bytesOf(data));
        if (text.toLowerCase().includes(wanted)) return true;
    }
    return false;
}

// Returns "found", "absent", "cut" if the text is not in the part that was read, or "unreadable".
async function searchFile(file, { scope, wanted, maxBytes, signal }) {
    const decoder = new TextDecoder();
    let [text, read] = ["", 0];
    const take = (part) => {
        const bytes = part.subarray(0, maxBytes - read);
        read += bytes.length;
        // A match may begin in the part before.
        text = text.slice(-wanted.length) + decoder.decode(bytes, { stream: true }).toLowerCase();
        return !text.includes(wanted) && read < maxBytes;
    };

    try {
        const length = await readFile(scope, file, signal, take);
        if (text.includes(wanted)) return "found";
        return read < length ? "cut" : "absent";
    } catch {
        signal.throwIfAborted();
        return "unreadable";
    }
}

// Notes in `found` what became of each file, so that the next search need not read it again.
async function hasText(task, reading, found) {
    if (hasInline(task, reading.wanted)) return true;

    for (const file of [fileOf(task, "body"), fileOf(task, "result")].filter(Boolean)) {
        const key = JSON.stringify(file);
        let outcome = found.files.get(key) ?? reading.knownFiles?.get(key);
        if (!outcome || outcome === "unreadable") outcome = await searchFile(file, reading);
        found.files.set(key, outcome);
        if (outcome === "found") return true;
    }
    return false;
}

// Finds one page of tasks. With `reading`, the page looks for the text, and otherwise the node.
async function find({ name, scope }, filter, signal, reading) {
    const { state, text, cause, codes, after } = filter;
    const found = { tasks: [], next: after ?? 0, files: new Map(), startedMs: Date.now() };
    const maxSteps = reading ? Infinity : MAX_STEPS;

    for (let step = 0; step < maxSteps; step += 1) {
        signal.throwIfAborted();
        const query = { scope, state, cause, after: found.next };
        if (!reading) query.text = text;
        if (!reading && !codes) query.limit = PAGE_SIZE - found.tasks.length;
        const { tasks, next } = await get(`search/${encode(name)}`, query);

        for (const task of tasks) {
            if (found.tasks.length === PAGE_SIZE) return found;
            found.next = task.number;
            if (codes && codesOf(task.error) !== codes) continue;
            if (!reading || (await hasText(task, reading, found))) found.tasks.push(task);
        }

        found.next = next;
        if (next === null || found.tasks.length === PAGE_SIZE) break;
    }
    return found;
}

// Returns `{ data, error, coverage }`. The last is "all" if every text was searched, "short" if
// only the node has searched, and "growing" while its result stands in for that of the page.
export function useFound(queue, filter) {
    const key = JSON.stringify([keyOf(queue), filter]);
    const options = { version: versionOf(queue), unchanged: 10_000 };
    const isRead = filter.text && (filter.everything || totalOf(queue) <= MAX_READ_TASKS);

    if (isRead) {
        const load = (known, signal) =>
            find(queue, filter, signal, {
                scope: queue.scope,
                wanted: filter.text.toLowerCase(),
                maxBytes: filter.everything ? Infinity : MAX_READ_BYTES,
                knownFiles: known?.files,
                signal,
            });
        // Reading everything may take minutes, so it is not repeated at each change of the queue.
        const once = { version: true, unchanged: Infinity };
        const { data, error } = use(`read ${key}`, load, filter.everything ? once : options);
        if (data || error) return { data, error, coverage: "all" };
    }

    const { data, error } = use(key, (_, signal) => find(queue, filter, signal), options);
    if (!filter.text) return { data, error, coverage: "all" };
    return { data, error, coverage: isRead ? "growing" : "short" };
}
