// One queue: its progress, its last hour, its failures, and its tasks.

import { addButton, retryAllButton, taskButton } from "./actions.js";
import { encode, get, refreshWhen, use, useGet } from "./api.js";
import { hourChart, progressBar, timeline } from "./charts.js";
import { html } from "./dom.js";
import { count, number, plain } from "./format.js";
import { changedHref, href, replaceQuery, taskHref } from "./route.js";
import {
    actions,
    badge,
    bold,
    card,
    facts,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    searchBox,
    table,
} from "./widgets.js";
import {
    bodyPreview,
    keyOf,
    obstaclesOf,
    openOf,
    outcomePreview,
    paceOf,
    totalOf,
    useActivity,
    useAudited,
    useFailures,
    useWorkers,
    versionOf,
} from "./work.js";

const PAGE_SIZE = 25;
// After this many steps, a search shows what it has, and offers the rest as its next page.
const MAX_STEPS = 32;
const TYPING_MS = 200;

let typedAt = 0;
let lastFound = {};

async function find(queue, filter) {
    const found = { tasks: [], next: filter.after ?? 0 };
    for (let step = 0; step < MAX_STEPS && !document.hidden; step += 1) {
        const query = { ...filter, after: found.next, limit: PAGE_SIZE - found.tasks.length };
        const { tasks, next } = await get(`search/${encode(queue.name)}`, query);
        found.tasks.push(...tasks);
        found.next = next;
        if (next === null || found.tasks.length >= PAGE_SIZE) break;
    }
    return found;
}

// While somebody types, the last result stays.
function useFound(queue, filter) {
    if (performance.now() < typedAt + TYPING_MS) return lastFound;
    const options = { version: versionOf(queue), unchanged: 10_000 };
    lastFound = use(JSON.stringify([keyOf(queue), filter]), () => find(queue, filter), options);
    return lastFound;
}

function type(text) {
    typedAt = performance.now();
    replaceQuery({ text, after: null });
}

function stateTabs(queue, chosen) {
    const tab = (state) =>
        html(
            "a",
            {
                href: changedHref({ state, cause: null, after: null }),
                "aria-current": state === chosen && "true",
            },
            state === "held" ? "running" : (state ?? "all"),
            " ",
            bold(number(state ? queue[state] : totalOf(queue))),
        );
    const states = [undefined, "held", "waiting", "done", "failed", "cancelled"];
    return html("nav", { class: "tabs", "aria-label": "State" }, states.map(tab));
}

function taskTable(queue, { tasks, next }, { state, text, cause, after }) {
    // The voters have the rejected results among the done tasks.
    const isFirstOfFailed = state === "failed" && !text && !cause && !after;
    const rejected = isFirstOfFailed ? [...queue.rejected.values()].slice(0, PAGE_SIZE) : [];
    const row = (task) => [
        link(taskHref(queue, task.id), task.id),
        task.state === "held" ? badge("held", "running") : badge(task.state),
        mono(bodyPreview(task)),
        html(
            "span",
            { class: task.state === "done" ? "mono" : "mono error" },
            outcomePreview(task),
        ),
        task.holder,
        taskButton(queue, task),
    ];
    const rows = [...rejected, ...tasks.filter((task) => !state || task.state === state)].map(row);
    const ifEmpty =
        next === null ? "No task matches." : "No match so far. The next page searches on.";
    return [
        table(["Task", "State", "Body", "Result or error", "Worker", "Action"], rows, ifEmpty),
        (after || next !== null) &&
            html(
                "div",
                { class: "footer" },
                actions(
                    after && link(changedHref({ after: null }), "First page"),
                    next !== null && link(changedHref({ after: next }), "Next page"),
                ),
            ),
    ];
}

function failureTable(queue, groups) {
    const row = (group) => ({
        key: group.cause,
        cells: [
            badge("failed", number(group.count)),
            link(
                changedHref({ state: "failed", cause: group.cause, text: null, after: null }),
                mono(plain(group.example) || "(no error)"),
            ),
            link(taskHref(queue, group.task), group.task),
            retryAllButton(queue, group),
        ],
    });
    const rest = groups.reduce((left, group) => left - group.count, queue.failed);
    return [
        table(["Tasks", "Error", "Example", "Action"], groups.map(row), ""),
        rest > 0 &&
            html(
                "p",
                { class: "footer" },
                link(
                    changedHref({ state: "failed", cause: null, after: null }),
                    `${number(rest)} more`,
                ),
            ),
    ];
}

export function queueView({ parts: [, name], query: { scope, state, text, cause, after } }) {
    const counted = useGet(`queues/${encode(name)}`, { scope }, { every: 1000 });
    const head = heading(
        [link(href([]), "Work")],
        name,
        scope && quiet(scope),
        actions(addButton({ name, scope })),
    );
    if (!counted.data || counted.error) return [head, loaded(counted)];
    const unfinished = openOf(counted.data);
    if (unfinished > 0) refreshWhen(counted, `queues/${encode(name)}`, { scope, unfinished });
    const [queue] = useAudited([{ ...counted.data, scope }]);
    const [activity, failures] = [useActivity(queue), useFailures(queue)];
    const workers = useWorkers();
    const { rate, left } = paceOf(queue, activity.data);
    const [total, filter] = [totalOf(queue), { scope, state, text, cause, after }];
    return [
        head,
        obstaclesOf(queue, workers).map((obstacle) => prose(obstacle, "warning")),
        html(
            "section",
            { id: "progress", class: "card content", "aria-label": "Progress" },
            facts(
                {
                    Finished: `${number(total - openOf(queue))} of ${number(total)}`,
                    Running: number(queue.held),
                    Failed: number(queue.failed),
                    Rate: rate ?? "–",
                    "Time left": left ?? "–",
                    Forgotten: queue.forgotten && number(queue.forgotten),
                },
                "facts large",
            ),
            progressBar(queue),
            queue.unchecked > 1000 &&
                quiet(`The signatures of ${count(queue.unchecked, "result")} are not checked yet.`),
        ),
        html(
            "div",
            { class: "columns" },
            card("hour", "Last hour", null, loaded(activity, hourChart)),
            card(
                "timeline",
                "Latest attempts by worker",
                null,
                loaded(activity, (it) => timeline(queue, it)),
            ),
        ),
        queue.failed > 0 &&
            card(
                "failures",
                "Failures by error",
                quiet(count(queue.failed, "task")),
                loaded(failures, (groups) => failureTable(queue, groups)),
            ),
        card(
            "tasks",
            "Tasks",
            [
                stateTabs(queue, state),
                searchBox("search", "Search id, body, result, error", text, type),
            ],
            cause &&
                html(
                    "p",
                    { class: "filter" },
                    "Error: ",
                    mono(plain(cause)),
                    " ",
                    link(changedHref({ cause: null, after: null }), "Show all errors"),
                ),
            loaded(useFound(queue, filter), (found) => taskTable(queue, found, filter)),
        ),
    ];
}
