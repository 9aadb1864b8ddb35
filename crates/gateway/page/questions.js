// The questions that keep tasks from going on: their own, and those of their subtasks.

import { replyButton } from "./actions.js";
import { encode, useGet } from "./api.js";
import { html } from "./dom.js";
import { count, number, plain } from "./format.js";
import { queueHref, taskHref } from "./route.js";
import { card, link, prose, quiet, table } from "./widgets.js";
import { versionOf } from "./work.js";

const MAX_ROWS = 10;
// The node stops looking for the questions of subtasks when it has found this many.
const MAX_LISTED = 1000;

// The questions below the tasks of a queue, each with its `ancestor` there. Undefined until they
// are loaded.
export function useSubtaskQuestions(queue) {
    // A task that waits for subtasks is not ready.
    if (queue.waiting <= queue.ready) return [];
    const path = `waits/questions/${encode(queue.name)}`;
    return useGet(path, { scope: queue.scope }, { every: 3000 }).data?.questions;
}

// The queue counts a question of its own tasks already, and a subtask may have several ancestors.
function useQuestionsElsewhere(queue) {
    const byTask = new Map();
    for (const asked of useSubtaskQuestions(queue) ?? []) {
        if (asked.queue !== queue.name) byTask.set(`${asked.queue}/${asked.id}`, asked);
    }
    return [...byTask.values()];
}

function summary(own, ofSubtasks) {
    const askers = [];
    if (own > 0) askers.push(count(own, "task"));
    if (ofSubtasks >= MAX_LISTED) askers.push(`${number(ofSubtasks)} or more subtasks`);
    else if (ofSubtasks > 0) askers.push(count(ofSubtasks, "subtask"));
    return `${askers.join(" and ")} ${own + ofSubtasks === 1 ? "needs" : "need"} a reply`;
}

// Leads to the view of the queue, which begins with the questions.
export function questionWarning(queue) {
    const [own, ofSubtasks] = [queue.questions ?? 0, useQuestionsElsewhere(queue).length];
    if (own + ofSubtasks === 0) return null;
    return html("p", { class: "warning" }, link(queueHref(queue), summary(own, ofSubtasks)), ".");
}

// `from` is the queue whose view shows the questions.
export function questionTable(from, questions) {
    const row = (asked) => {
        const queue = { name: asked.queue, scope: from.scope };
        const key = `${asked.queue}/${asked.id}`;
        const asker = link(taskHref(queue, asked.id), asked.queue === from.name ? asked.id : key);
        const text = html("span", { class: "text" }, plain(asked.question));
        return { key, cells: [asker, text, replyButton(queue, asked)] };
    };
    return table(["Task", "Question", "Reply"], questions.map(row), "Loading…");
}

export function questionCard(queue) {
    const [own, ofSubtasks] = [queue.questions ?? 0, useQuestionsElsewhere(queue)];
    const total = own + ofSubtasks.length;
    if (total === 0) return null;

    const questions = [];
    if (own > 0) {
        const query = { scope: queue.scope, queue: queue.name, questions: true, limit: MAX_ROWS };
        const { data } = useGet("tasks", query, { version: versionOf(queue), unchanged: 3000 });
        for (const task of data ?? []) {
            if (task.question) questions.push({ ...task, queue: queue.name });
        }
    }
    questions.push(...ofSubtasks);

    const rest = "More follow as these get their replies.";
    return card(
        "questions",
        "Questions",
        quiet(summary(own, ofSubtasks.length)),
        questionTable(queue, questions.slice(0, MAX_ROWS)),
        total > MAX_ROWS && prose(rest, "footer"),
    );
}
