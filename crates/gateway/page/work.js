// What the views of queues and tasks know about the work: counts, rates, bodies and results.

import { encode, get, use, useGet } from "./api.js";
import { clip, count, duration, lastLine, number, plain, preview } from "./format.js";

export const STATES = ["done", "failed", "cancelled", "held", "waiting"];
// The mesh is the default scope.
const SCOPES = [undefined, "region"];
export const GIT_RESULT = '{"knhk_mesh_git_result":1,';
const GIT_TASK = '{"knhk_mesh_git_task":1,';
// Attempts before a longer gap belong to an earlier job, and do not count for the rate.
const IDLE_MS = 30_000;
const MAX_LISTED_ATTEMPTS = 200;

export const keyOf = ({ name, scope }) => `${scope ?? "mesh"}/${name}`;
export const totalOf = (queue) => STATES.reduce((sum, state) => sum + queue[state], 0);
export const openOf = (queue) => queue.waiting + queue.held;
export const versionOf = (queue) => STATES.map((state) => queue[state]).join();

// Joins the lists of both scopes.
export function useBothScopes(path, options, query = {}) {
    const both = SCOPES.map((scope) => useGet(path, { scope, ...query }, options));
    const data = both.flatMap((one, i) =>
        (one.data ?? []).map((it) => ({ ...it, scope: SCOPES[i] })),
    );
    return { data: both[0].data && data, error: both[0].error, regionError: both[1].error };
}

// The workers of all queues, if they are known.
export function useWorkers() {
    return useBothScopes("workers", { every: 3000 }).data;
}

// The voters count a result as done without checking its signature. So the page reads the done
// tasks through the node, which checks them, one step at a time and one queue after the other.
const audits = new Map();

async function auditStep(queues) {
    const isDue = (queue) => queue.done > 0 && auditOf(queue).covers !== queue.done;
    const [queue] = queues.filter(isDue).sort((a, b) => auditOf(a).at - auditOf(b).at);
    if (!queue) return;
    const audit = auditOf(queue);
    audit.at = performance.now();
    audit.pass ??= { after: 0, checked: 0, done: queue.done, rejected: new Map() };
    const { pass } = audit;
    const query = { scope: queue.scope, state: "done", after: pass.after };
    const { tasks, next } = await get(`search/${encode(queue.name)}`, query);
    for (const task of tasks.filter((one) => one.rejected)) {
        pass.rejected.set(task.id, task);
        audit.rejected.set(task.id, task);
    }
    [pass.after, pass.checked] = [next, pass.checked + tasks.length];
    audit.checked = Math.max(audit.checked, pass.checked);
    if (next === null)
        Object.assign(audit, { covers: pass.done, rejected: pass.rejected, pass: null });
}

function auditOf(queue) {
    // Fewer done tasks mean that the queue was cleared.
    if (!(audits.get(keyOf(queue))?.done <= queue.done)) {
        audits.set(keyOf(queue), { at: 0, checked: 0, rejected: new Map() });
    }
    return Object.assign(audits.get(keyOf(queue)), { done: queue.done });
}

// Counts the rejected results of `queues` as failed, as far as they have been found.
export function useAudited(queues) {
    if (queues.length > 0) use("audit", () => auditStep(queues), { every: 1500 });
    return queues.map((queue) => {
        const { rejected, checked } = auditOf(queue);
        const [done, failed] = [queue.done - rejected.size, queue.failed + rejected.size];
        return { ...queue, done, failed, rejected, unchecked: Math.max(0, queue.done - checked) };
    });
}

// `age` is the time since the answer, by which running attempts have grown.
export function useActivity(queue) {
    const options = { version: versionOf(queue), unchanged: queue.held ? 10_000 : 30_000 };
    const { data, error, at } = useGet(
        `activity/${encode(queue.name)}`,
        { scope: queue.scope },
        options,
    );
    return { data: data && { ...data, age: performance.now() - at }, error };
}

export function useFailures(queue) {
    if (queue.failed === 0) return { data: [] };
    const options = { version: queue.failed, every: 3000 };
    return useGet(`failures/${encode(queue.name)}`, { scope: queue.scope }, options);
}

// Tasks done in a millisecond: during the last half minute, or, if those are few, since the work
// last began.
function rateOf({ now_ms, interval_ms, done, attempts }) {
    const last = done.slice(-4);
    const inLast = last.reduce((a, b) => a + b);
    if (inLast >= attempts.length && inLast > 100) {
        return inLast / ((3 - last.findIndex(Boolean)) * interval_ms + (now_ms % interval_ms) + 1);
    }
    let [start, finished] = [now_ms, 0];
    for (const { started_ms, duration_ms, end } of attempts) {
        if (started_ms + duration_ms < start - IDLE_MS) break;
        start = Math.min(start, started_ms);
        if (end === "done") finished += 1;
    }
    // The list is limited, so it may lack attempts that ended before its last one.
    const oldest = attempts.at(MAX_LISTED_ATTEMPTS - 1);
    if (oldest?.end) start = Math.max(start, oldest.started_ms + oldest.duration_ms);
    return finished / Math.max(1, now_ms - start);
}

export function paceOf(queue, activity) {
    const rate = activity && openOf(queue) > 0 ? rateOf(activity) : 0;
    if (rate === 0) return {};
    const units = [
        [1000, "s"],
        [60_000, "min"],
        [3_600_000, "h"],
    ];
    const [ms, unit] = units.find(([length]) => rate * length >= 2) ?? units[2];
    const left = Number((openOf(queue) / rate / 1000).toPrecision(2)) * 1000;
    return {
        rate: `${number(Number((rate * ms).toPrecision(2)))}/${unit}`,
        left: duration(Math.max(1000, left > 300_000 ? Math.round(left / 60_000) * 60_000 : left)),
    };
}

// Returns the object in the first line of `text` if that begins with `prefix`. Any member can write
// it, so its fields may have any type.
export function parseMarked(text, prefix) {
    if (typeof text !== "string" || !text.startsWith(prefix)) return null;
    try {
        return JSON.parse(text.split("\n", 1)[0]);
    } catch {
        return null;
    }
}

export const textOf = (value) =>
    typeof value === "string" ? value : (JSON.stringify(value) ?? "");
export const gitTaskOf = (task) => parseMarked(task.body, GIT_TASK);

export function bodyPreview(task) {
    if (task.body_file) return "(in a file)";
    const git = gitTaskOf(task);
    return preview(git ? textOf(git.prompt) : (task.body ?? ""), 160);
}

export function outcomePreview(task) {
    if (task.question) return clip(`asks: ${plain(task.question)}`, 240);
    if (task.state !== "done") return clip(lastLine(task.error ?? ""), 240);
    if (gitTaskOf(task) && typeof task.result !== "string") return "(open it for its branch)";
    if (task.result_file) return "(in a file)";
    const git = parseMarked(task.result, GIT_RESULT);
    return preview(git ? textOf(git.message) : (task.result ?? ""), 160);
}

// What keeps a queue from finishing. `workers` are those of all queues, if they are known.
export function obstaclesOf(queue, workers) {
    const own = workers?.filter((it) => it.queue === queue.name && it.scope === queue.scope);
    const all = (own ?? [])
        .filter((worker) => worker.paused_ms)
        .map(
            (worker) =>
                `${worker.name} pauses for ${duration(worker.paused_ms)}: ${count(worker.failures, "attempt")} ` +
                "failed there in a row.",
        );
    const { rate, concurrency } = queue.throttle ?? {};
    if (concurrency === 0) {
        all.push(
            `It is paused. \`knhk-mesh task throttle ${queue.name} --concurrency off\` resumes it.`,
        );
    } else if (queue.throttle && queue.waiting > 0) {
        const limits = [rate, concurrency && `${count(concurrency, "task")} at a time`];
        all.push(`It is throttled to ${limits.filter(Boolean).join(" and ")}.`);
    }
    if (queue.hold)
        all.push(
            `${queue.hold.worker} has asked to retry later, so it waits for ${duration(queue.hold.left_ms)}.`,
        );
    if (queue.questions)
        all.push(
            `${count(queue.questions, "task")} ${queue.questions === 1 ? "needs" : "need"} a reply.`,
        );
    if (queue.ready > 0 && queue.held === 0 && own?.length === 0) {
        const scope = queue.scope ? " --scope region" : "";
        all.push(
            `No worker serves this queue. \`knhk-mesh work ${queue.name}${scope} -- COMMAND\` starts one.`,
        );
    }
    if (queue.rejected.size > 0) {
        const [{ id, error }] = queue.rejected.values();
        all.push(
            `The signatures of ${count(queue.rejected.size, "task")} are not accepted, so they ` +
                `count as failed. For ${id}, ${error}.`,
        );
    }
    return all;
}
