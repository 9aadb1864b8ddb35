// One task: its body, its attempts with their output, and its result or its branch.

import { replyButton, taskButton } from "./actions.js";
import { encode, get, refreshWhen, use, useGet } from "./api.js";
import { html } from "./dom.js";
import {
    bytesOf,
    clip,
    count,
    date,
    decode,
    decodePart,
    duration,
    exact,
    join,
    mainLine,
    plain,
} from "./format.js";
import { MAX_BYTES, payload, savingHint, useStart } from "./payloads.js";
import { questionTable } from "./questions.js";
import { changedHref, href, queueHref, taskHref } from "./route.js";
import { stepBadge, stepCards, stepKind } from "./steps.js";
import {
    actions,
    badge,
    block,
    card,
    facts,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    table,
    taskBadge,
} from "./widgets.js";
import { GIT_RESULT, fileOf, gitTaskOf, parseMarked, textOf, waitOf } from "./work.js";

const MAX_DIFF_LINES = 3000;
const STREAMS = { stdout: "Standard output", stderr: "Standard error" };

const SUBTASK_COUNTS = { failed: "failed or cancelled", unfinished: "unfinished", done: "done" };

// The table stores these errors, so their words never change. No field of an answer has the same.
const WAITS_FOR_SUBTASKS = "waits for subtasks";
const FAILED_DEPENDENCY = /^its dependency (\S+) failed/;

// `part` is `body` or `result`. `data` is its content, unless a file has that.
function usePayload({ scope }, task, part, data) {
    const file = fileOf(task, part);
    if (file) return useStart(scope, file, MAX_BYTES);
    const bytes = bytesOf(data ?? "");
    return { data: { bytes, length: bytes.length } };
}

function hintFor({ scope }, task, part) {
    const file = fileOf(task, part);
    return file && savingHint(scope, file);
}

function diffLines(diff) {
    let isInHunk = false;
    return diff.split(/\r?\n/, MAX_DIFF_LINES).map((line) => {
        if (line.startsWith("diff ")) isInHunk = false;
        if (line.startsWith("@@")) isInHunk = true;
        const inHunk = { "+": "added", "-": "removed", "@": "hunk" }[line[0]];
        const kind = isInHunk ? inHunk : line.startsWith("diff ") ? "file" : "hunk";
        return html("span", { class: kind }, `${line}\n`);
    });
}

function result(queue, task, content) {
    const git = gitTaskOf(task) && parseMarked(decode(content.bytes), GIT_RESULT);
    if (!git) return payload("Result", content, hintFor(queue, task, "result"));
    const amount = (value) => (Number.isSafeInteger(value) ? value : 0);
    const start = content.bytes.indexOf(10) + 1;
    const diff = decode(content.bytes.slice(start, start + amount(git.diff_bytes))).trimEnd();
    const lines = diffLines(diff);
    const scope = queue.scope ? " --scope region" : "";
    return html(
        "div",
        { class: "content" },
        git.message ? html("p", { class: "text" }, plain(textOf(git.message))) : null,
        facts({
            Commit: mono(textOf(git.commit).slice(0, 12)),
            Changes: `${count(amount(git.files), "file")}, +${amount(git.insertions)} −${amount(git.deletions)}`,
            "Get the branch": html(
                "code",
                {},
                `knhk-mesh task fetch ${queue.name} ${task.id}${scope}`,
            ),
        }),
        diff && block("Diff", lines, "diff"),
        (git.diff_truncated || lines.length === MAX_DIFF_LINES) &&
            quiet("This is the start of the diff. The branch has all of it."),
    );
}

// Asks only for what follows the output that it has.
async function readLog(path, query, known) {
    const ends = Object.keys(STREAMS).map((name) => [name, known?.[name].end]);
    const log = await get(path, { ...query, ...Object.fromEntries(ends) });
    for (const [name, end] of ends) {
        const [{ offset }, bytes] = [log[name], bytesOf(log[name].data)];
        const all = offset === end ? join(known[name].bytes, bytes) : bytes;
        log[name] = { bytes: all.slice(-MAX_BYTES), end: offset + bytes.length };
    }
    return log;
}

// If a worker wrote no output, the node gives its result instead, which may be a git bundle.
const isWorthShowing = (bytes) => bytes.length > 0 && !decode(bytes).startsWith(GIT_RESULT);

function output({ scope }, path, { fence, end }) {
    const options = { every: 1000, mayBeSlow: true, ...(end && { version: end, unchanged: 5000 }) };
    const load = (known) =>
        known?.ended ? known : readLog(`logs/${path}`, { scope, fence }, known);
    return loaded(use(`log ${scope} ${path} ${fence}`, load, options), (log) => {
        const written = Object.entries(STREAMS).filter(([name]) => isWorthShowing(log[name].bytes));
        if (written.length === 0) return prose(end ? "No output." : "No output so far.", "empty");
        return html(
            "div",
            { class: "content" },
            written.map(([name, title]) => [
                html(
                    "h3",
                    {},
                    title,
                    log[name].end > log[name].bytes.length && quiet(" (its end)"),
                ),
                block(title, plain(decodePart(log[name].bytes)), "end"),
            ]),
        );
    });
}

// The `error` of a released attempt is no error, but says why its task went back to wait.
function attemptTable(history, chosen) {
    const row = ({ number, fence, worker, started_ms, duration_ms, end, error }) => {
        const line = mainLine(error ?? "");
        const reason = end === "released" && clip(plain(error ?? ""), 240);
        return {
            key: fence,
            cells: [
                html(
                    "a",
                    {
                        href: changedHref({ fence }),
                        "aria-current": fence === chosen?.fence && "true",
                    },
                    `Attempt ${number}`,
                ),
                [taskBadge(end ?? "held"), reason && html("div", { class: "quiet text" }, reason)],
                worker,
                date(started_ms),
                duration(duration_ms),
                end !== "released" && line && mono(line),
            ],
        };
    };
    const titles = ["Output of", "End", "Worker", "Started", "Took", "Error"];
    return table(titles, history.map(row), "None is recorded.");
}

function replyCard(replies) {
    const row = ({ number, question, text, by }) => ({
        key: number,
        cells: [
            html("span", { class: "text" }, plain(question)),
            html("span", { class: "text" }, exact(text)),
            by,
        ],
    });
    const total = replies.at(-1).number;
    const remark = total > replies.length && quiet(`the last ${replies.length} of ${total}`);
    return card("replies", "Replies", remark, table(["Question", "Reply", "By"], replies.map(row)));
}

function treeTable({ scope }, tree) {
    const row = ({ level, queue, id, state, step, ...counts }) => ({
        key: `${queue}/${id}`,
        cells: [
            html(
                "span",
                {},
                mono("\u00a0\u00a0\u00a0".repeat(level)),
                step
                    ? [quiet(`${stepKind({ ...step, state })} `), plain(step.name)]
                    : link(taskHref({ name: queue, scope }, id), id),
            ),
            link(queueHref({ name: queue, scope }), queue),
            step ? stepBadge({ ...step, state }) : taskBadge(state),
            Object.entries(SUBTASK_COUNTS)
                .filter(([name]) => counts[name] > 0)
                .map(([name, label]) => `${counts[name]} ${label}`)
                .join(", "),
        ],
    });
    return table(["Task", "Queue", "State", "Its subtasks and steps"], tree.map(row));
}

// A task with only steps and waits needs no tree. A subtask may be among the rows that are left out.
const hasSubtasks = ({ tree, history }) =>
    tree?.some((row) => row.level > 0 && !row.step) ||
    (tree && history?.some(({ error }) => error?.startsWith(WAITS_FOR_SUBTASKS)));

function treeCard(queue, tree) {
    const all = tree.reduce((sum, task) => sum + task.failed + task.unfinished + task.done, 0);
    const leftOut = all - (tree.length - 1);
    const remark = leftOut > 0 && quiet(`${count(leftOut, "further row")} not shown`);
    return card("subtasks", "Subtasks", remark, treeTable(queue, tree));
}

function parentLink({ scope }, parent) {
    const [name, ...id] = parent.split("/");
    return link(taskHref({ name, scope }, id.join("/")), parent);
}

// A dependency may be a batch, which only a search finds.
const dependencies = (queue, { after }) =>
    after.map((id, i) => [i > 0 && ", ", link(queueHref(queue, { text: id }), id)]);

function details(queue, task, path, fence) {
    // The node numbers attempts against the task's limit, so from 1 again after a retry.
    const history = (task.history ?? []).map((attempt, i) => ({ ...attempt, number: i + 1 }));
    const uncounted = history.length - task.attempts;
    const chosen = history.find((attempt) => String(attempt.fence) === fence) ?? history.at(-1);
    const git = gitTaskOf(task);
    const body = usePayload(queue, task, "body", git ? textOf(git.prompt) : task.body);
    const blocker = FAILED_DEPENDENCY.exec(task.error ?? "")?.[1];
    // The task's own waits have a card of their own.
    const ofSubtasks = (task.subtask_questions ?? []).filter(
        (asked) => asked.queue !== queue.name || asked.id !== task.id,
    );
    return [
        html(
            "section",
            { id: "about", class: "card content", "aria-label": "About" },
            facts({
                Author: task.author ?? (task.rejected === "task" ? "rejected" : "unsigned"),
                "Subtask of": task.parent && parentLink(queue, task.parent),
                Added: task.added_ms ? date(task.added_ms) : null,
                Worker: task.holder,
                Attempts: [
                    `${task.attempts} of ${task.max_attempts}`,
                    uncounted > 0 && quiet(`, and ${uncounted} not counted`),
                ],
                "Time limit": duration(task.limit_ms),
                Priority: task.priority || null,
                Weight: task.weight,
                Key: task.key && mono(exact(task.key)),
                "Waits for": waitOf(queue, task),
                "Ready in":
                    task.state === "waiting" && task.left_ms ? duration(task.left_ms) : null,
                "Based on": git && mono(textOf(git.base).slice(0, 12)),
                "Depends on": task.after.length > 0 && dependencies(queue, task),
            }),
        ),
        task.question &&
            card(
                "question",
                "Question",
                replyButton(queue, task),
                html(
                    "div",
                    { class: "content" },
                    html("p", { class: "text" }, plain(task.question)),
                ),
            ),
        task.tree && stepCards(queue, task, path),
        ofSubtasks.length > 0 &&
            card(
                "subtask-questions",
                "Questions of subtasks",
                null,
                questionTable(queue, ofSubtasks),
            ),
        hasSubtasks(task) && treeCard(queue, task.tree),
        task.replies && replyCard(task.replies),
        task.error &&
            task.state !== "done" &&
            card(
                "error",
                task.state === "failed" ? "Error" : "Last error",
                blocker && link(taskHref(queue, blocker), `Open ${blocker}`),
                html("div", { class: "content" }, block("Error", plain(task.error), "end bad")),
            ),
        task.rejected !== "task" &&
            card(
                "body",
                git ? "Prompt" : "Body",
                null,
                loaded(body, (it) => payload("Body", it, hintFor(queue, task, "body"))),
            ),
        task.state === "done" &&
            card(
                "result",
                "Result",
                null,
                loaded(usePayload(queue, task, "result", task.result), (content) =>
                    result(queue, task, content),
                ),
            ),
        card("attempts", "Attempts", null, attemptTable(history, chosen)),
        chosen &&
            card(
                "output",
                `Output of attempt ${chosen.number}`,
                !chosen.end && badge("held", "live"),
                output(queue, path, chosen),
            ),
    ];
}

export function taskView({ parts: [, name, ...rest], query: { scope, fence } }) {
    const [queue, id] = [{ name, scope }, rest.join("/")];
    const path = `${encode(name)}/${encode(id)}`;
    const found = useGet(`tasks/${path}`, { scope }, { every: 1000 });
    const task = !found.error && found.data;
    if (["waiting", "held"].includes(task?.state)) refreshWhen(found, `tasks/${path}`, { scope });
    return [
        heading(
            [link(href([]), "Work"), link(queueHref(queue), name)],
            id,
            task && [taskBadge(task.state), actions(taskButton(queue, task, "primary"))],
        ),
        loaded(found, () => details(queue, task, path, fence)),
    ];
}
