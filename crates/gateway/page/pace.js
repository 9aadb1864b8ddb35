// How fast the tasks of a queue finish, and when the last one will.

import { encode, useGet } from "./api.js";
import { duration, number, sum } from "./format.js";
import { useSubtaskQuestions } from "./questions.js";
import { hasNoWorker, openOf, versionOf } from "./work.js";

// Attempts before a longer gap belong to an earlier job, and do not count for the rate.
const IDLE_MS = 30_000;
const MAX_LISTED_ATTEMPTS = 200;
const FAILED_ENDS = ["failed", "timeout", "lost"];
const RATE_UNITS = [
    [1000, "s"],
    [60_000, "min"],
    [3_600_000, "h"],
];

// The oldest waiting tasks, if some are not ready. Undefined until they are loaded.
function useWaiting(queue) {
    if (queue.waiting <= queue.ready) return [];
    const query = { scope: queue.scope, state: "waiting" };
    const options = { version: versionOf(queue), unchanged: 5000, every: 3000 };
    return useGet(`search/${encode(queue.name)}`, query, options).data?.tasks;
}

// The attempts since the work last began, the latest first, and the time of that beginning.
function currentRun({ now_ms, attempts }) {
    const run = [];
    let start = now_ms;
    for (const attempt of attempts) {
        if (attempt.started_ms + attempt.duration_ms < start - IDLE_MS) break;
        start = Math.min(start, attempt.started_ms);
        run.push(attempt);
    }

    // The list is limited, so it may lack attempts that ended before its last one.
    const oldest = attempts.at(MAX_LISTED_ATTEMPTS - 1);
    if (oldest?.end) start = Math.max(start, oldest.started_ms + oldest.duration_ms);
    return { run, start };
}

// Counts the attempts by their ends. A failure is `final` if its task gets no further attempt. The
// activity does not say that, but any other task has a later attempt, or waits for one.
function countEnds(run, queue, waiting) {
    const goesOn = new Set(waiting.map((task) => task.id));
    let [done, failed, final] = [0, 0, 0];
    for (const { task, end } of run) {
        if (end === "done") done += 1;
        if (FAILED_ENDS.includes(end)) {
            failed += 1;
            if (!goesOn.has(task)) final += 1;
        }
        goesOn.add(task);
    }
    return { done, failed, final: Math.min(final, queue.failed) };
}

// Tasks that finish in a millisecond: during the last half minute, or, if those are few, since the
// work last began.
function rateOf(queue, activity, waiting) {
    const { now_ms, interval_ms, done, failed } = activity;
    const { run, start } = currentRun(activity);
    const listed = countEnds(run, queue, waiting);

    const [lastDone, lastFailed] = [done.slice(-4), failed.slice(-4)];
    if (sum(lastDone) + sum(lastFailed) < MAX_LISTED_ATTEMPTS) {
        return (listed.done + listed.final) / Math.max(1, now_ms - start);
    }

    // The intervals count all failures, and the listed attempts tell which share is final.
    const finalShare = listed.final / Math.max(1, listed.failed);
    const first = lastDone.findIndex((count, i) => count + lastFailed[i] > 0);
    const elapsed = (3 - first) * interval_ms + (now_ms % interval_ms) + 1;
    return (sum(lastDone) + finalShare * sum(lastFailed)) / elapsed;
}

function rateText(rate) {
    const [ms, unit] = RATE_UNITS.find(([length]) => rate * length >= 2) ?? RATE_UNITS.at(-1);
    return `${number(Number((rate * ms).toPrecision(2)))}/${unit}`;
}

// An estimate has two digits, and above five minutes no seconds.
function estimateText(ms) {
    const rounded = Number((ms / 1000).toPrecision(2)) * 1000;
    if (rounded > 300_000) return duration(Math.round(rounded / 60_000) * 60_000);
    return duration(Math.max(1000, rounded));
}

// Why the rate does not tell when the queue will finish.
function obstacleOf(queue, workers, subtaskQuestions) {
    if (queue.throttle?.concurrency === 0) return "paused";
    if (queue.questions > 0 || subtaskQuestions?.length > 0) return "waits for a reply";
    if (queue.hold) return "on hold";
    if (hasNoWorker(queue, workers)) return "no worker";
    return undefined;
}

// Returns the texts `rate`, and `left` or `obstacle`, as far as they are known.
export function usePace(queue, activity, workers) {
    if (openOf(queue) === 0) return {};
    const subtaskQuestions = useSubtaskQuestions(queue);
    const obstacle = obstacleOf(queue, workers, subtaskQuestions);
    if (!activity || !subtaskQuestions) return { obstacle };

    // An idle queue has no rate, so the node need not list and verify its waiting tasks.
    const isIdle = currentRun(activity).run.length === 0 || (obstacle && queue.held === 0);
    if (isIdle) return { obstacle };

    const waiting = useWaiting(queue);
    if (!waiting) return { obstacle };

    const rate = rateOf(queue, activity, waiting);
    if (rate === 0) return { obstacle };
    if (obstacle) return { rate: rateText(rate), obstacle };

    // However fast the others are, a task with a delay does not begin before its time.
    const longestDelay = Math.max(0, ...waiting.map((task) => task.left_ms ?? 0));
    const left = Math.max(openOf(queue) / rate, longestDelay);
    return { rate: rateText(rate), left: estimateText(left) };
}
