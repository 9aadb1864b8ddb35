// The queues: how far each is, who works on what, and the last failures and results.

import { $, badge, clip, count, fill, html, number, prose, table } from "./dom.js";

const STATES = ["done", "held", "waiting", "failed", "cancelled"];

function text(data, file) {
  if (file) return html("span", { class: "quiet" }, `file ${file}`);
  return typeof data === "string" ? clip(data, 160) : data ? "(not text)" : "";
}

function outcome(task) {
  if (task.state === "done") return text(task.result, task.result_file);
  if (task.state === "failed") return clip(task.error ?? "", 160);
  return html("span", { class: "quiet" }, `attempt ${task.attempts} of ${task.max_attempts}`);
}

function bar(queue, total) {
  const parts = STATES.filter((state) => queue[state]).map((state) => {
    const part = html("span", { class: state });
    // The Content Security Policy forbids the `style` attribute, but allows the property.
    part.style.flexGrow = queue[state];
    return part;
  });
  const now = total - queue.waiting - queue.held;
  const values = { "aria-valuenow": now, "aria-valuemax": total };
  return html("div", { class: "bar", role: "progressbar", "aria-label": queue.name, ...values }, parts);
}

function section({ queue, in_region, tasks }) {
  const total = STATES.reduce((sum, state) => sum + queue[state], 0);
  const counts = STATES.filter((state) => queue[state]).map((state) =>
    badge(state, `${number(queue[state])} ${state}`));
  const size = html("span", { class: "quiet" }, count(total, "task"), in_region ? ", region" : "");
  const head = html("div", { class: "head" }, html("h3", {}, queue.name), size, counts);
  const row = (task) => [
    task.id, badge(task.state), task.author ?? (task.rejected === "task" ? "(rejected)" : "(unsigned)"),
    task.holder ?? "", text(task.body, task.body_file), outcome(task),
  ];
  const ifEmpty = queue.waiting
    ? `Nobody works on it. \`knhk-mesh work ${queue.name} -- COMMAND\` does.`
    : "All its tasks were cancelled.";
  const list = table(["Task", "State", "Author", "Worker", "Body", "Result or error"], tasks.map(row), ifEmpty);
  return html("div", { class: "queue" }, head, bar(queue, total), list);
}

export function showQueues({ queues, total, problem }) {
  const none = problem
    ? `Not available: ${problem}.`
    : "No queue has tasks. `knhk-mesh task add QUEUE TEXT` adds one.";
  fill("queues", queues.map(section), problem || !total ? prose(none) : []);
  fill("queues-count", total > queues.length ? `${queues.length} of ${number(total)}` : "");
  $("work").classList.toggle("busy", total > 0);
}
