// What a person can do from the page, with the dialogs that ask first.

import { encode, get, invalidate, may, post, request, session } from "./api.js";
import { $, fill, html } from "./dom.js";
import { codesOf } from "./failures.js";
import { clip, count, plain, sentence } from "./format.js";
import { queueHref } from "./route.js";
import { actions, block, button, prose } from "./widgets.js";
import { gitTaskOf } from "./work.js";

const TOAST_MS = 6000;
const MAX_CELL_LINES = 4;
const TASKS_PER_REQUEST = 100;
const NAME = "[A-Za-z0-9][A-Za-z0-9._\\-]{0,63}";

let toastTimer;

function toast(text) {
    fill("toast", text);
    clearTimeout(toastTimer);
    toastTimer = setTimeout(() => fill("toast"), TOAST_MS);
}

export function openDialog(title, content, buttons, onsubmit) {
    const dialog = $("dialog");
    dialog.replaceChildren(
        html(
            "form",
            { onsubmit },
            html("h2", { id: "dialog-title" }, title),
            content,
            html("div", { id: "dialog-progress", class: "quiet" }),
            html("div", { id: "dialog-error", role: "alert" }),
            actions(
                button("Close", () => dialog.close()),
                buttons,
            ),
        ),
    );
    if (!dialog.open) dialog.showModal();
}

// A text for a cell of a table. If it is long, a button opens all of it.
export function expandable(title, text, most) {
    const whole = plain(text);
    const start = clip(whole.split("\n", MAX_CELL_LINES).join("\n"), most);
    const open = () => openDialog(title, block("Whole text", whole));
    return [
        html("span", { class: "mono text" }, start),
        start !== whole.trimEnd() && start !== whole && [" ", button("Show all", open)],
    ];
}

// Runs `act` when the person confirms. After an error, the dialog stays open with all that was typed.
// `act` gets the fields, and a function that shows its progress and fails if the dialog was closed.
function ask(title, content, verb, act, kind = "danger") {
    openDialog(title, content, html("button", { class: kind }, verb), async (event) => {
        event.preventDefault();
        const { target: form, submitter } = event;
        const isOpen = () => form.isConnected && $("dialog").open;
        const progress = (text) => {
            if (!isOpen()) throw new Error(`stopped after ${text}`);
            fill("dialog-progress", text);
        };
        submitter.disabled = true;
        try {
            toast(await act(Object.fromEntries(new FormData(form)), progress));
            if (isOpen()) $("dialog").close();
        } catch (error) {
            if (isOpen()) fill("dialog-error", prose(sentence(error.message)));
            else toast(sentence(error.message));
        }
        submitter.disabled = false;
        invalidate();
    });
}

// Runs an action that needs no confirmation.
export async function run(act) {
    try {
        toast(await act());
    } catch (error) {
        openDialog("That did not work", prose(sentence(error.message)));
    }
    invalidate();
}

const actOnTask = ({ name, scope }, id, action) =>
    post(`tasks/${encode(name)}/${encode(id)}`, { scope }, { action });

// Whoever may add can retry and cancel its own tasks.
const mayManage = ({ name }) => may("manage", name) || may("add", name);

function effectsOfCancelling({ id, state, fence, waits_for, key, key_holder, parent }) {
    const effects = [];
    if (state === "held") effects.push("Its worker stops, and the work of this attempt is lost.");

    // Only a task that has begun can have subtasks.
    if (waits_for === "subtasks") {
        effects.push("Its unfinished subtasks are cancelled too, with all their descendants.");
    } else if (waits_for === "signal") {
        effects.push("Its open waits are cancelled too, and take no signal any more.");
    } else if (fence > 0) {
        effects.push("If it has unfinished subtasks, they are cancelled too.");
    }

    if (key_holder) {
        effects.push(`The other tasks with the key "${key}" keep their order.`);
    } else if (key) {
        const when = state === "held" ? " once the worker has stopped" : "";
        effects.push(`The next task with the key "${key}" can start${when}.`);
    }

    if (parent) effects.push(`Its parent ${parent} gets a failure in place of the result.`);
    effects.push(`If a task was added with --after for ${id} or its batch, that task fails.`);
    return effects.map((effect) => html("p", {}, effect));
}

export function taskButton(queue, task, kind) {
    const { id, state, rejected } = task;
    if (!mayManage(queue) || state === "done" || (rejected && state === "failed")) return null;
    const act = (action, said) => () => actOnTask(queue, id, action).then(() => `${id} ${said}.`);
    if (state === "failed" || state === "cancelled") {
        return button("Retry", () => run(act("retry", "is in the queue again")), kind);
    }
    return button("Cancel", () =>
        ask(
            `Cancel ${id}?`,
            effectsOfCancelling(task),
            "Cancel task",
            act("cancel", "is cancelled"),
        ),
    );
}

// With the fence, the reply answers only the question that the person has read.
export function replyButton({ name, scope }, { id, question, fence }) {
    const field = html("textarea", { name: "text", rows: 4, required: true, autofocus: true });
    const content = [
        html("p", { class: "text" }, plain(question)),
        html("label", {}, "Your reply", field),
    ];
    const act = async (fields) => {
        // Enter adds a line break that nobody sees, and a program compares the reply with "yes".
        const text = fields.text.trim();
        if (!text) throw new Error("the reply is empty, so nothing was sent");
        await post(`replies/${encode(name)}/${encode(id)}`, { scope }, { text, fence });
        return `${id} goes on.`;
    };
    return (
        mayManage({ name }) &&
        button("Reply", () => ask(`Reply to ${id}`, content, "Send", act, "primary"), "primary")
    );
}

// A text stays one, except for these: a program would take the text "false" for a yes.
const BOOLEANS = ["true", "false"];

// The name of the wait makes sure that the signal answers only what the person has read.
export function signalButton({ name, scope }, id, wait) {
    const field = html("textarea", { name: "text", rows: 4, required: true, autofocus: true });
    const content = [
        html("p", { class: "text" }, plain(wait.question ?? `It waits for ${wait.name}.`)),
        html("label", {}, "Your reply", field),
        prose("The task gets this text, but `true` and `false` as booleans.", "quiet"),
    ];
    const act = async (fields) => {
        const value = fields.text.trim();
        if (!value) throw new Error("the reply is empty, so nothing was sent");
        const signal = { name: wait.name, value };
        if (BOOLEANS.includes(value)) signal.value_type = "application/json";
        await post(`signals/${encode(name)}/${encode(id)}`, { scope }, signal);
        return `${id} has the signal ${plain(wait.name)}.`;
    };
    const open = () => ask(`Reply to ${id}`, content, "Send", act, "primary");
    return mayManage({ name }) && button("Reply", open, "primary");
}

async function retryAll(queue, { cause, codes }, progress) {
    let [after, retried, blocked] = [0, 0, 0];
    while (after !== null) {
        const query = { scope: queue.scope, state: "failed", cause, after };
        const { tasks, next } = await get(`search/${encode(queue.name)}`, query);
        for (const { id, error } of tasks) {
            // An empty cause cannot be a parameter.
            if (!cause && error?.trim()) continue;
            if (codes && codesOf(error) !== codes) continue;

            progress(`${count(retried, "task")} retried`);
            try {
                await actOnTask(queue, id, "retry");
                retried += 1;
            } catch (error) {
                if (error.code !== "conflict") throw error;
                blocked += 1;
            }
        }
        after = next;
    }
    const rest = blocked ? ` ${blocked} cannot be: they are done, or a dependency has failed.` : "";
    return `${count(retried, "task")} retried.${rest}`;
}

export function retryAllButton(queue, group) {
    const text = [
        "Each task whose error fits this pattern gets all its attempts again. A * fits any value.",
        group.codes ? `${group.cause}, code ${group.codes}` : group.cause,
    ];
    const act = (_, progress) => retryAll(queue, group, progress);
    const content = text.map((line) => html("p", {}, line));
    const open = () =>
        ask(`Retry ${count(group.count, "task")}?`, content, "Retry", act, "primary");
    return mayManage(queue) && button("Retry all", open);
}

// The ids are chosen before the first try, so that a second one adds nothing twice.
async function addTasks(queue, text, isList, batch, progress) {
    // As in a list of `task add`, the white space at the end of a line is left out.
    const bodies = (isList ? text.split("\n") : [text]).map((body) => body.trimEnd());
    const tasks = bodies
        .filter(Boolean)
        .map((body, i) => ({ body, id: `${batch}-${i + 1}`, line: isList }));
    if (tasks.length === 0) throw new Error("all lines are empty, so nothing was added");
    // The queue may not exist yet. Any other error comes again below.
    const first = await get(`search/${encode(queue.name)}`, { scope: queue.scope, limit: 1 }).catch(
        () => ({ tasks: [] }),
    );
    if (first.tasks.some(gitTaskOf)) {
        const command = `knhk-mesh task add ${queue.name} --git`;
        throw new Error(`the tasks of this queue need a commit; run \`${command}\` in your clone`);
    }
    for (let at = 0; at < tasks.length; at += TASKS_PER_REQUEST) {
        if (at > 0) progress(`${count(at, "task")} added`);
        const part = tasks.slice(at, at + TASKS_PER_REQUEST);
        const path = `queues/${encode(queue.name)}`;
        const added = await (await post(path, { scope: queue.scope }, { tasks: part })).json();
        const earlier = added.find((task) => task.differs);
        if (earlier) throw new Error(`an earlier try has added ${earlier.id} with another body`);
    }
    location.hash = queueHref(queue, { text: batch });
    return `${count(tasks.length, "task")} added to ${queue.name}.`;
}

export function addButton({ name, scope } = {}) {
    const open = () => {
        const batch = crypto.randomUUID().slice(0, 8);
        const title = "1 to 64 letters, digits, dots, dashes and underscores";
        const fields = [
            html(
                "label",
                {},
                "Queue",
                html("input", { name: "queue", value: name, required: true, pattern: NAME, title }),
            ),
            html(
                "label",
                {},
                "What to do",
                html("textarea", {
                    name: "body",
                    rows: 6,
                    required: true,
                    autofocus: Boolean(name),
                }),
            ),
            html(
                "label",
                { class: "check" },
                html("input", { name: "lines", type: "checkbox" }),
                "One task for each line",
            ),
        ];
        const add = ({ queue, body, lines }, progress) =>
            addTasks({ name: queue, scope }, body, Boolean(lines), batch, progress);
        ask("Add tasks", fields, "Add", add, "primary");
    };
    return may("add", name) && button("Add tasks", open, "primary");
}

export function reopenButton({ name, state, scope }) {
    const text = prose("It no longer counts as done, so the next agent does this work again.");
    const reopen = async () => {
        await request(`claims/${encode(name)}`, { scope }, { method: "DELETE" });
        return `${name} is free.`;
    };
    const open = () => ask(`Reopen ${name}?`, text, "Reopen", reopen);
    return state === "done" && may("claim", name) && button("Reopen", open);
}

export function freezeButton({ name, node, frozen }) {
    const verb = frozen ? "Unfreeze" : "Freeze";
    const effect = frozen
        ? "It gets its links back, and all that it wrote counts again."
        : "It loses its links, its tasks are hidden, and all nodes ignore what it wrote, until you " +
          "unfreeze it. The unfinished subtasks of its tasks are cancelled.";
    const act = async () => {
        await post(`freezes/${encode(node)}`, {}, { frozen: !frozen });
        return `${name} is ${frozen ? "unfrozen" : "frozen"}.`;
    };
    const missing =
        "The token of this tab cannot. On an admin, or on the machine that founded the mesh, open the " +
        `address of \`knhk-mesh page --allow-freeze\`, or run \`knhk-mesh ${verb.toLowerCase()} ${node}\`.`;
    const open = () =>
        session.rights.freeze
            ? ask(`${verb} ${name}?`, prose(effect), verb, act)
            : openDialog(`${verb} ${name}`, [prose(effect), prose(missing)]);
    return !session.rights.token && button(verb, open);
}
