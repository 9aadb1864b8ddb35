// What the views of queues and tasks know about the work: counts, waits, bodies and results.

import { encode, get, use, useGet } from "./api.js";
import { clip, count, duration, mainLine, preview } from "./format.js";
import { PREVIEW_LENGTH, useFilePreview } from "./payloads.js";
import { taskHref } from "./route.js";
import { link } from "./widgets.js";

export const STATES = ["done", "failed", "cancelled", "held", "waiting"];
// The mesh is the default scope.
const SCOPES = [undefined, "region"];
export const GIT_RESULT = '{"knhk_mesh_git_result":1,';
const GIT_TASK = '{"knhk_mesh_git_task":1,';
const WAITS_FOR = new Map([
    ["delay", "its delay"],
    ["retry", "its next attempt"],
    ["input", "a reply"],
    ["throttle", "the throttle"],
    ["subtasks", "its subtasks"],
    ["signal", "a signal"],
]);

export const keyOf = ({ name, scope }) => `${scope ?? "mesh"}/${name}`;
export const totalOf = (queue) => STATES.reduce((sum, state) => sum + queue[state], 0);
export const openOf = (queue) => queue.waiting + queue.held;
// A task can run and wait again between two looks, which changes only the last two counts.
export const versionOf = (queue) =>
    [...STATES, "ready", "questions"].map((name) => queue[name]).join();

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

// The file that has the `body` or the `result` of a task, if that is not in the task itself.
export function fileOf(task, part) {
    const promptHash = part === "body" && gitTaskOf(task)?.prompt_hash;
    if (promptHash) return { name: `git/prompts/${textOf(promptHash)}`, hash: textOf(promptHash) };

    const name = task[`${part}_file`];
    return name ? { name, hash: task[`${part}_hash`] } : null;
}

export function useBodyPreview({ scope }, task) {
    if (task.body_file) return useFilePreview(scope, fileOf(task, "body"));
    const git = gitTaskOf(task);
    return preview(git ? textOf(git.prompt) : (task.body ?? ""), PREVIEW_LENGTH);
}

export function useResultPreview({ scope }, task) {
    if (gitTaskOf(task) && typeof task.result !== "string") return "(open it for its branch)";
    if (task.result_file) return useFilePreview(scope, fileOf(task, "result"));
    const git = parseMarked(task.result, GIT_RESULT);
    return preview(git ? textOf(git.message) : (task.result ?? ""), PREVIEW_LENGTH);
}

export const errorPreview = (task) => clip(mainLine(task.error ?? ""), 240);

// What a waiting task waits for, unless that is only a worker.
export function waitOf(queue, task) {
    if (task.state !== "waiting") return null;
    if (task.key_holder) {
        return ["the key of ", link(taskHref(queue, task.key_holder), task.key_holder)];
    }
    if (task.waits_for) return WAITS_FOR.get(task.waits_for) ?? task.waits_for;

    // The task does not say whether its dependencies are done.
    return task.after.length > 0 && task.fence === 0 ? "its dependencies, or a worker" : null;
}

const workersOf = (queue, workers) =>
    workers?.filter((it) => it.queue === queue.name && it.scope === queue.scope);

export const hasNoWorker = (queue, workers) =>
    queue.ready > 0 && queue.held === 0 && workersOf(queue, workers)?.length === 0;

// What keeps a queue from finishing, besides questions. `workers` are those of all queues, if they
// are known.
export function obstaclesOf(queue, workers) {
    const all = (workersOf(queue, workers) ?? [])
        .filter((worker) => worker.paused_ms)
        .map(
            (worker) =>
                `${worker.name} pauses for ${duration(worker.paused_ms)}: ${count(worker.failures, "attempt")} ` +
                "failed there in a row.",
        );
    const scope = queue.scope ? " --scope region" : "";
    const { rate, concurrency } = queue.throttle ?? {};
    if (concurrency === 0) {
        const command = `knhk-mesh task throttle ${queue.name}${scope} --concurrency off`;
        all.push(`It is paused. \`${command}\` resumes it.`);
    } else if (queue.throttle && queue.waiting > 0) {
        const limits = [rate, concurrency && `${count(concurrency, "task")} at a time`];
        all.push(`It is throttled to ${limits.filter(Boolean).join(" and ")}.`);
    }
    if (queue.hold)
        all.push(
            `${queue.hold.worker} has asked to retry later, so it waits for ${duration(queue.hold.left_ms)}.`,
        );
    if (hasNoWorker(queue, workers)) {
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
