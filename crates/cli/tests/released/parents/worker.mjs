// usage: worker.mjs QUEUE...    The same as worker.py.

import { connect } from "knhk-mesh";

async function parent(task) {
    const parts = `${task.queue}-parts`;
    const plan = task.checkpoint ?? task.queue.padEnd(5000, ".");
    if (task.checkpoint == null) await task.saveCheckpoint(plan);

    const day = new Date("2026-01-01");
    const items = ["twice", "twice", { b: 1.5, a: [null, "é"] }, day, plan];
    const first = await task.subtasks(parts, items, { stopIfChanged: true });
    const second = await task.subtasks(parts, items, { batch: "second", stopIfChanged: true });
    return [...first, ...second].join(" ");
}

const mesh = await connect();
const handle = (task) => (task.queue.endsWith("-parts") ? "today" : parent(task));
await mesh.work(process.argv.slice(2), handle, { untilEmpty: true });
await mesh.close();
