// One queue: its progress, its last hour, its failures, and its tasks.

import { addButton, retryAllButton, taskButton } from "./actions.js";
import { encode, refreshWhen, useGet } from "./api.js";
import { hourChart, progressBar, timeline } from "./charts.js";
import { html } from "./dom.js";
import { useFailures } from "./failures.js";
import { clip, clock, count, number, plain, size, taskState } from "./format.js";
import { usePace } from "./pace.js";
import { questionCard, useSubtaskQuestions } from "./questions.js";
import { changedHref, href, replaceQuery, taskHref } from "./route.js";
import { MAX_READ_BYTES, PAGE_SIZE, useFound } from "./search.js";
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
    taskBadge,
} from "./widgets.js";
import {
    errorPreview,
    obstaclesOf,
    openOf,
    totalOf,
    useActivity,
    useAudited,
    useBodyPreview,
    useResultPreview,
    useWorkers,
    waitOf,
} from "./work.js";

const TYPING_MS = 200;

let typedAt = 0;
let lastFound = {};

// While somebody types, the last result stays.
function useSearch(queue, filter) {
    if (performance.now() >= typedAt + TYPING_MS) lastFound = useFound(queue, filter);
    return lastFound;
}

function type(text) {
    typedAt = performance.now();
    replaceQuery({ text, everything: null, after: null });
}

// The address of the same view with another filter, which begins at its first page.
const filterHref = (changes) => changedHref({ cause: null, codes: null, after: null, ...changes });

function stateTabs(queue, chosen) {
    const tab = (state) =>
        html(
            "a",
            {
                href: filterHref({ state }),
                "aria-current": state === chosen && "true",
            },
            taskState(state ?? "all"),
            " ",
            bold(number(state ? queue[state] : totalOf(queue))),
        );
    const states = [undefined, "held", "waiting", "done", "failed", "cancelled"];
    return html("nav", { class: "tabs", "aria-label": "State" }, states.map(tab));
}

function stateCell(queue, task) {
    const wait = waitOf(queue, task);
    return [taskBadge(task.state), wait && html("div", { class: "quiet" }, " for ", wait)];
}

function outcomeCell(queue, task, subtaskQuestions) {
    if (task.state === "done") return mono(useResultPreview(queue, task));
    if (task.question) return mono(clip(`asks: ${plain(task.question)}`, 240));

    const asked = subtaskQuestions?.find(({ ancestor }) => ancestor === task.id);
    if (asked) {
        const isOwn = asked.queue === queue.name && asked.id === task.id;
        return mono(clip(`${isOwn ? "" : "a subtask "}asks: ${plain(asked.question)}`, 240));
    }
    if (!task.error) return null;

    const isEarlier = task.state !== "failed" && !task.rejected;
    return [
        isEarlier && quiet("last error: "),
        html("span", { class: "mono error" }, errorPreview(task)),
    ];
}

// Says what a search has left out, so that a partial answer does not look complete.
function searchNote({ files, startedMs }, coverage, { everything }) {
    if (coverage === "growing") return "Still searching keys, questions, replies and long texts…";
    const offer = link(changedHref({ everything: 1, after: null }), "Search everything");
    if (coverage === "short") {
        const leftOut = "keys, questions, replies, and bodies and results above 4 KiB";
        return [`In a queue of this size, the search leaves out ${leftOut}. `, offer];
    }

    const outcomes = [...files.values()];
    const unreadable = outcomes.filter((outcome) => outcome === "unreadable").length;
    const cut = outcomes.filter((outcome) => outcome === "cut").length;
    const note = [];
    if (everything) note.push(`This is the result of ${clock(startedMs)}. `);
    if (unreadable > 0) note.push(`${count(unreadable, "long text")} could not be read. `);
    if (cut > 0) {
        const part = `only the first ${size(MAX_READ_BYTES)}`;
        note.push(`Of ${count(cut, "long text")}, the search has read ${part}. `, offer);
    }
    return note.length > 0 ? note : null;
}

function taskTable(queue, found, coverage, filter) {
    const [{ tasks, next }, { state, text, cause, after }] = [found, filter];
    // The voters have the rejected results among the done tasks.
    const isFirstOfFailed = state === "failed" && !text && !cause && !after;
    const rejected = isFirstOfFailed ? [...queue.rejected.values()].slice(0, PAGE_SIZE) : [];
    const subtaskQuestions = useSubtaskQuestions(queue);
    const row = (task) => [
        link(taskHref(queue, task.id), task.id),
        stateCell(queue, task),
        mono(useBodyPreview(queue, task)),
        outcomeCell(queue, task, subtaskQuestions),
        task.holder,
        taskButton(queue, task),
    ];
    const rows = [...rejected, ...tasks.filter((task) => !state || task.state === state)].map(row);

    const note = text && searchNote(found, coverage, filter);
    let ifEmpty = note ? "No match in what was searched." : "No task matches.";
    if (next !== null) ifEmpty = "No match so far. The next page searches on.";
    return [
        note && html("p", { id: "search-note", class: "filter" }, note),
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
        key: `${group.cause} ${group.codes}`,
        cells: [
            badge("failed", number(group.count)),
            link(
                filterHref({ state: "failed", cause: group.cause, codes: group.codes, text: null }),
                mono(plain(group.example) || "(no error)"),
                group.remark && quiet(` ${group.remark}`),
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
                link(filterHref({ state: "failed" }), `${number(rest)} more`),
            ),
    ];
}

export function queueView({ parts: [, name], query }) {
    const { scope, state, text, everything, cause, codes, after } = query;
    const counted = useGet(`queues/${encode(name)}`, { scope }, { every: 1000 });
    const head = heading(
        [link(href([]), "Work")],
        name,
        scope && quiet(scope),
        actions(addButton({ name, scope })),
    );
    if (!counted.data || counted.error) return [head, loaded(counted)];
    const unfinished = openOf(counted.data);
    // As a text, because a parameter of 0 would be left out.
    const questions = String(counted.data.questions ?? 0);
    if (unfinished > 0) {
        refreshWhen(counted, `queues/${encode(name)}`, { scope, unfinished, questions });
    }

    const [queue] = useAudited([{ ...counted.data, scope }]);
    const [activity, failures] = [useActivity(queue), useFailures(queue)];
    const workers = useWorkers();
    const { rate, left, obstacle } = usePace(queue, activity.data, workers);
    const [total, filter] = [totalOf(queue), { state, text, everything, cause, codes, after }];
    const search = useSearch(queue, filter);
    return [
        head,
        obstaclesOf(queue, workers).map((warning) => prose(warning, "warning")),
        questionCard(queue),
        html(
            "section",
            { id: "progress", class: "card content", "aria-label": "Progress" },
            facts(
                {
                    Finished: `${number(total - openOf(queue))} of ${number(total)}`,
                    Running: number(queue.held),
                    Failed: number(queue.failed),
                    Rate: rate ?? "–",
                    "Time left": left ?? obstacle ?? "–",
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
            [stateTabs(queue, state), searchBox("search", "Search the tasks", text, type)],
            cause &&
                html(
                    "p",
                    { class: "filter" },
                    "Error: ",
                    mono(plain(cause)),
                    codes ? [", code ", mono(codes), " "] : " ",
                    link(filterHref({}), "Show all errors"),
                ),
            loaded(search, (found) => taskTable(queue, found, search.coverage, filter)),
        ),
    ];
}
