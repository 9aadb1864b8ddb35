// The thread that renews and releases leases, whatever the program's event loop does.

import { receiveMessageOnPort } from "node:worker_threads";
import { perform, type Action } from "./actions.js";
import { Client } from "./client.js";
import { parseJson, type Wire } from "./data.js";
import { closed, FINAL, hasCode, MeshError } from "./errors.js";
import { guard, pings, watchLimit } from "./keeper-blocked.js";
import { Cancellations } from "./keeper-cancellations.js";
import { drop, jobs, memory, port, schedule, taskRenewal, tell, type Job } from "./keeper-jobs.js";
import { STOP_TIMEOUT, takeRequest, type Duty, type ToKeeper } from "./keeper-messages.js";
import type { EndRequest, MapRequest } from "./keeper-messages.js";
import { COLLECT_DELAY, Slots } from "./keeper-slots.js";
import { MapTasks } from "./map-tasks.js";
import { moment, RETRY, sleep, timeLeft } from "./time.js";
import { inTrace } from "./trace.js";

/** From this many leases on, all are renewed together. */
const MANY_LEASES = 16;

const slots = new Slots(memory);
const clients = new Map<number, Client>();
/** The clients that add the tasks of maps. Each connects at its first request. */
const adders = new Map<number, Client>();
const cancellations = new Map<number, Cancellations>();
/** By the prefix of their ids, which is random. */
const maps = new Map<string, MapTasks>();

function actionOf(duty: Duty): Action {
    if (duty.kind === "take") return { method: "POST", path: duty.path, ...takeRequest(duty, 0) };
    return duty.kind === "attempt" ? taskRenewal(duty.path, duty.fence, duty.ttl) : duty.action;
}

/** Renews by when a third of the time is over, and tries again soon after a failure. */
async function renew(job: Job): Promise<void> {
    const { id, ttl, kind } = job;
    let early = timeLeft(ttl, job.at) - (ttl * 2) / 3;
    // Renewals at the same moment share one command of the node.
    if (jobs.size >= MANY_LEASES && early > 0) early -= (performance.now() + early) % (ttl * 0.3);
    // Timers stop while the machine sleeps, so no wait is long.
    if (early > 0) return schedule(job, renew, Math.min(early, kind === "agent" ? ttl : 1000));
    if (kind === "claim" && timeLeft(ttl, job.at) <= ttl / 5) return;
    try {
        const at = moment();
        const answer = parseJson<Wire["Acted"] | null>(await perform(job.client, job.action));
        if (kind === "claim" && (answer?.fence ?? job.fence) !== job.fence) {
            return tell({
                kind: "failed",
                id,
                code: "lost",
                message: "the claim has another fence",
            });
        }
        job.at = at;
        tell({ kind: "renewed", id, at });
        schedule(job, renew, 0);
    } catch (error) {
        const { code, message } = error as MeshError;
        tell({ kind: "failed", id, code, message });
        if (code !== "lost") schedule(job, renew, kind === "agent" ? 1000 : RETRY);
    }
}

async function performStep({ session, queue, prefix, step }: MapRequest): Promise<void> {
    const [client, adder] = [clients.get(session), adders.get(session)];
    if (!client || !adder) throw closed();
    const map = maps.get(prefix) ?? new MapTasks(client, adder, queue, prefix);
    maps.set(prefix, map);

    switch (step.name) {
        case "add":
            return inTrace(step.trace, () => map.add(step.tasks));
        case "forget":
            return map.forget(step.last);
        case "end":
            // If the node does not answer, the program goes on while this thread tries further.
            void map.end(step.consumed, step.keepsResults).then(() => maps.delete(prefix));
            return map.wait();
    }
}

async function answer(request: MapRequest): Promise<void> {
    const { id } = request;
    try {
        await performStep(request);
        tell({ kind: "answer", id });
    } catch (error) {
        // An error loses its own fields on the way to another thread.
        const { code, summary, help, details } =
            error instanceof MeshError
                ? error
                : new MeshError("failed", String(error), "check the options of `map`");
        tell({ kind: "answer", id, error: { code, summary, help, details } });
    }
}

/** Tries the actions until they are through. What is left at the deadline expires. */
async function giveBack(client: Client, actions: Action[], deadline: AbortSignal): Promise<void> {
    const retry = async (action: Action): Promise<void> => {
        while (!client.closing.aborted) {
            try {
                return void (await perform(client, action));
            } catch (error) {
                // A node that is down forgets its agents.
                const isMoot = action.path.startsWith("agents/") && hasCode(error, "unreachable");
                if (isMoot || hasCode(error, "lost", "not_found", ...FINAL)) return;
            }
            await sleep(RETRY);
        }
    };
    const timedOut = new Promise((resolve) => deadline.addEventListener("abort", resolve));
    if (!deadline.aborted) await Promise.race([Promise.all(actions.map(retry)), timedOut]);
}

async function end({ session, first, rest, last, ended }: EndRequest): Promise<void> {
    const [client, deadline] = [clients.get(session), AbortSignal.timeout(STOP_TIMEOUT)];
    for (const job of jobs.values()) {
        if (job.session !== session) continue;
        // The actions give back what a nonce has taken.
        job.task = undefined;
        drop(job.id);
    }
    if (client && first.length > 0) {
        // The node may still be working on a request to take.
        await sleep(RETRY / 2);
        await giveBack(client, first, AbortSignal.timeout(STOP_TIMEOUT / 3));
    }
    if (client) {
        await giveBack(client, rest, deadline);
        await giveBack(client, last, deadline);
    }

    // The tasks of a map do not expire, so it goes on for as long as the node answers.
    for (const map of maps.values()) {
        if (map.client !== client) continue;
        await map.wait(() => {
            Atomics.notify(ended, 0);
            tell({ kind: "ending", id: session });
        });
        map.giveUp("the node or its voters did not answer in time");
    }

    adders.get(session)?.close();
    adders.delete(session);
    cancellations.get(session)?.close();
    cancellations.delete(session);
    client?.close();
    clients.delete(session);
    Atomics.store(ended, 0, 1);
    Atomics.notify(ended, 0);
    tell({ kind: "ended", id: session });
}

function collect(): void {
    for (const duty of slots.collect()) {
        // A duty may have overtaken the message that opens its session.
        for (let next; !clients.has(duty.session) && (next = receiveMessageOnPort(port));)
            receive(next.message as ToKeeper);
        receive(duty);
    }
}

function begin(duty: Duty): void {
    const unused = jobs.get(duty.id)?.task;
    drop(duty.id, duty.kind === "attempt" ? duty.fence : undefined);
    const client = clients.get(duty.session);
    if (!client) return;

    const job: Job = { ...duty, client, action: actionOf(duty) };
    jobs.set(job.id, job);
    if (job.kind === "take") return schedule(job, guard, 0);

    schedule(job, renew, Math.min(job.ttl / 6, 1000));
    if (job.kind === "attempt") cancellations.get(job.session)?.watch(job);
    // The program counts the limit from when it has read the answer, which may be much later.
    if (job.limit) watchLimit(job, Math.min(job.limit.ends, unused?.ends ?? Infinity));
}

function receive(message: ToKeeper): unknown {
    switch (message.kind) {
        case "collect":
            return setTimeout(collect, COLLECT_DELAY);
        case "open": {
            const { session, settings } = message;
            const warn = (text: string): void => tell({ kind: "warning", id: session, text });
            adders.set(session, new Client(settings, warn));
            cancellations.set(session, new Cancellations(settings));
            return clients.set(session, new Client(settings, warn));
        }
        case "map":
            return void answer(message);
        case "end":
            return void end(message);
        case "drop":
            return drop(message.id);
        case "pong":
            return pings.noteAnswer();
        default:
            return begin(message);
    }
}

port.on("message", receive);
