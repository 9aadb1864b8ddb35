// The first screen: how each queue is doing, and who works on what.

import { addButton } from "./actions.js";
import { encode, useGet, useStatus } from "./api.js";
import { progressBar, sparkline } from "./charts.js";
import { html } from "./dom.js";
import { useFailures } from "./failures.js";
import { clip, count, duration, number, plain, taskState } from "./format.js";
import { usePace } from "./pace.js";
import { questionWarning } from "./questions.js";
import { changedHref, queueHref, taskHref } from "./route.js";
import {
    actions,
    badge,
    block,
    bold,
    card,
    facts,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    table,
} from "./widgets.js";
import {
    STATES,
    errorPreview,
    keyOf,
    obstaclesOf,
    openOf,
    totalOf,
    useActivity,
    useAudited,
    useBodyPreview,
    useBothScopes,
    useWorkers,
    versionOf,
} from "./work.js";

// Each queue on the screen costs some requests.
const QUEUES_PER_PAGE = 8;
const MAX_RUNNING = 20;
const FIRST_STEPS = {
    "Add a task": "knhk-mesh task add demo hello",
    "Start a worker": "knhk-mesh work demo -- tr a-z A-Z",
    "Invite another machine": "knhk-mesh invite",
    "Connect a coding agent: claude or codex": "knhk-mesh setup claude",
};

const firstSteps = () =>
    html(
        "div",
        { class: "content" },
        html("p", {}, "No queue has tasks yet. These commands get you started:"),
        html(
            "ol",
            { class: "steps" },
            Object.entries(FIRST_STEPS).map(([title, command]) =>
                html("li", {}, bold(title), block(title, command)),
            ),
        ),
    );

function queueRow(queue, workers) {
    const [{ data: activity }, { data: failures }] = [useActivity(queue), useFailures(queue)];
    const { rate, left, obstacle } = usePace(queue, activity, workers);
    const [total, open] = [totalOf(queue), openOf(queue)];
    const counts = STATES.filter((state) => queue[state]).map((state) =>
        link(
            queueHref(queue, { state }),
            badge(state, `${number(queue[state])} ${taskState(state)}`),
        ),
    );
    const failure = ({ cause, codes, count: n, example, remark }) =>
        html(
            "p",
            { class: "failure" },
            quiet(`${number(n)} ×`),
            link(
                queueHref(queue, { state: "failed", cause, codes }),
                mono(clip(plain(example), 200) || "(no error)"),
                remark && quiet(` ${remark}`),
            ),
        );
    const outlook = left
        ? bold(`${left} left`)
        : quiet(obstacle ?? (open ? "no estimate yet" : "finished"));
    return html(
        "article",
        { class: "queue", "data-key": keyOf(queue) },
        html(
            "div",
            { class: "head" },
            html("h3", {}, link(queueHref(queue), queue.name)),
            quiet(`${number(total - open)} of ${count(total, "task")}`, queue.scope && " · region"),
            html("p", { class: "pace" }, outlook, rate && quiet(rate)),
        ),
        activity && sparkline(activity),
        progressBar(queue),
        html("p", { class: "counts" }, counts),
        queue.unchecked > 1000 &&
            quiet(`The signatures of ${count(queue.unchecked, "result")} are not checked yet.`),
        failures?.slice(0, 2).map(failure),
        questionWarning(queue),
        obstaclesOf(queue, workers).map((text) => prose(text, "warning")),
    );
}

// The list of workers is a few seconds old, and a long one is cut.
const WORKERS_AGE_MS = 5000;
const COMPLETE_WORKERS = 250;

function isOffline(queue, task, runningMs, workers) {
    const isHolder = (it) =>
        it.queue === queue.name && it.scope === queue.scope && it.tasks.includes(task.id);
    return (
        runningMs > WORKERS_AGE_MS && workers?.length < COMPLETE_WORKERS && !workers.some(isHolder)
    );
}

function runningRows(queue, workers) {
    const query = { scope: queue.scope, state: "held", limit: MAX_RUNNING };
    const held = useGet(`search/${encode(queue.name)}`, query, {
        version: versionOf(queue),
        unchanged: 10_000,
    });
    const { data: activity } = useActivity(queue);
    return (held.data?.tasks ?? []).map((task) => {
        const attempt = activity?.attempts.find(({ fence }) => fence === task.fence);
        const runningMs = attempt && attempt.duration_ms + (attempt.end ? 0 : activity.age);
        const holder = task.holder ?? "unknown";
        const cells = [
            isOffline(queue, task, runningMs, workers)
                ? badge("waiting", `${holder} (offline)`)
                : badge("held", holder),
            link(taskHref(queue, task.id), `${queue.name}/${task.id}`),
            mono(task.rejected ? errorPreview(task) : useBodyPreview(queue, task)),
            `${task.attempts} of ${task.max_attempts}`,
            attempt ? duration(Math.max(1000, runningMs)) : quiet("–"),
        ];
        return { key: `${keyOf(queue)}/${task.id}`, cells };
    });
}

export function overview({ query }) {
    const listed = useBothScopes("queues", { every: 1000 });
    const { data: status } = useStatus();
    const rank = (queue) => (openOf(queue) ? 0 : queue.failed ? 1 : 2);
    const workers = useWorkers();
    const queues = useAudited(listed.data ?? []).sort((a, b) => rank(a) - rank(b));
    const from = Math.max(0, Math.min(Number(query.from) || 0, queues.length - 1));
    const [shown, to] = [queues.slice(from, from + QUEUES_PER_PAGE), from + QUEUES_PER_PAGE];
    const all = (state) => queues.reduce((sum, queue) => sum + queue[state], 0);
    const figure = (state) => html("span", { class: all(state) ? state : "" }, number(all(state)));
    const busy = queues.filter((queue) => queue.held);
    const running = busy.slice(0, QUEUES_PER_PAGE).flatMap((queue) => runningRows(queue, workers));
    const isCut = all("held") > MAX_RUNNING || busy.length > QUEUES_PER_PAGE;
    const here = status && 1 + status.others.filter((other) => other.state === "here").length;
    return [
        heading([], "Work", actions(addButton())),
        listed.regionError &&
            !listed.error &&
            prose(`The region: ${listed.regionError.message}.`, "warning"),
        queues.length > 0 &&
            !listed.error &&
            facts(
                {
                    Running: figure("held"),
                    Waiting: figure("waiting"),
                    Done: figure("done"),
                    Failed: figure("failed"),
                    Workers: workers ? number(workers.length) : "–",
                    Machines: status ? [number(here), quiet(` of ${number(status.members)}`)] : "–",
                },
                "figures",
            ),
        card(
            "queues",
            "Queues",
            queues.length > QUEUES_PER_PAGE &&
                actions(
                    quiet(`${from + 1} to ${from + shown.length} of ${number(queues.length)}`),
                    from > 0 &&
                        link(
                            changedHref({ from: Math.max(0, from - QUEUES_PER_PAGE) }),
                            "Previous",
                        ),
                    to < queues.length && link(changedHref({ from: to }), "Next"),
                ),
            loaded(listed, () =>
                queues.length ? shown.map((it) => queueRow(it, workers)) : firstSteps(),
            ),
        ),
        queues.length > 0 &&
            !listed.error &&
            card(
                "running",
                "Running now",
                isCut && quiet(`${running.length} of ${number(all("held"))}`),
                table(
                    ["Worker", "Task", "Body", "Attempt", "Running for"],
                    running,
                    "No task is running.",
                ),
            ),
    ];
}
