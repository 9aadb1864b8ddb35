// The latest messages: those on topics, and the direct ones of this node and its agents.

import { expandable, run } from "./actions.js";
import { get, render, request, session, useGet, useStatus } from "./api.js";
import { address, clock, count, preview, words } from "./format.js";
import { bold, button, card, heading, quiet, table } from "./widgets.js";

const HISTORY_MS = 600_000;
const MAX_ROWS = 50;
const MAX_LENGTH = 280;
// Rate limit on the characters of messages that the page reads in a second. It skips the rest.
const MAX_READ = 1_000_000;
const RECONNECT_MS = 1000;

const topics = { heard: [], hasSkipped: false, hasMissed: false, reading: null, node: 0 };
// By the address of an agent: its inbox as it was when it had `unread` messages.
const openedInboxes = new Map();

async function listen(signal) {
    const since_ms = topics.hasSkipped ? 0 : HISTORY_MS;
    const response = await request(
        "topics/*",
        { since_ms },
        { signal, headers: { Prefer: "wait=86400" } },
    );
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    if (since_ms) topics.heard = [];
    let [rest, read, start] = ["", 0, performance.now()];
    while (read < MAX_READ) {
        const { value, done } = await reader.read();
        if (done) return;
        const lines = (rest + value).split("\n");
        rest = lines.pop();
        const events = lines.filter((line) => line.startsWith("data:")).slice(-MAX_ROWS);
        const parsed = events.map((line) => JSON.parse(line.slice(5)));
        if (parsed.some((event) => "missed" in event)) topics.hasMissed = true;
        const messages = parsed.filter((event) => event.topic);
        topics.heard = [...topics.heard, ...messages].slice(-MAX_ROWS);
        if (performance.now() > start + 1000) [read, start] = [0, performance.now()];
        read += value.length;
    }
    topics.hasSkipped = true;
    await reader.cancel();
}

export const stopListening = () => topics.reading?.abort();

function keepListening() {
    if (topics.node !== session.node) stopListening();
    if (topics.reading) return;
    [topics.reading, topics.node] = [new AbortController(), session.node];
    const again = () =>
        setTimeout(() => {
            topics.reading = null;
            render();
        }, RECONNECT_MS);
    listen(topics.reading.signal).then(again, again);
}

const sender = (m) => address(m.sender_agent, m.sender_name ?? m.sender.slice(0, 8));

function messageRow(message, receiver) {
    const [from, content] = [sender(message), message.message];
    const text =
        typeof content === "string"
            ? expandable(`From ${from} to ${receiver}`, content, MAX_LENGTH)
            : quiet("(not text)");
    return { at: message.at_ms, cells: [bold(from), receiver, text, quiet(clock(message.at_ms))] };
}

function sentRow(node, { agent, to, to_name, state, at_ms }) {
    const receiver = address(agent, to_name ?? to.slice(0, 8));
    const cells = [bold(node), receiver, quiet(`direct, ${words(state)}`), quiet(clock(at_ms))];
    return { at: at_ms, cells };
}

// A row that counts unread messages.
function unreadRow(receiver, text, action) {
    return { key: `unread ${receiver}`, cells: [null, receiver, [quiet(text), action], null] };
}

// Each inbox costs a request, so the page reads one only when somebody asks for it.
function agentInboxes(node, unreadCounts) {
    // Once a count has changed, the same count may later stand for other messages.
    for (const [receiver, { agent, unread }] of openedInboxes) {
        if (unreadCounts[agent] !== unread) openedInboxes.delete(receiver);
    }

    const [summaries, messages] = [[], []];
    for (const [agent, unread] of Object.entries(unreadCounts)) {
        const receiver = address(agent, node);
        const open = async () => {
            const inbox = await get("inbox", { agent, alone: true, peek: true });
            openedInboxes.set(receiver, { ...inbox, agent, unread });
            return "";
        };
        const action = [" ", button("Show", () => run(open))];

        let text = count(unread, "unread message");
        const inbox = openedInboxes.get(receiver);
        if (inbox) {
            messages.push(...inbox.messages.map((message) => messageRow(message, receiver)));
            if (inbox.left > 0) text += `, of which the oldest ${inbox.messages.length} are below`;
        }
        summaries.push(unreadRow(receiver, text, action));
    }
    return { summaries, messages };
}

// Reading an inbox removes nothing from it. An agent token cannot see the node's messages.
export function messagesView() {
    keepListening();
    const node = useStatus().data?.name ?? "";
    const [sent, inbox] = ["mail", "inbox"].map((path) =>
        session.rights.token ? null : useGet(path).data,
    );

    const { summaries, messages: ofAgents } = agentInboxes(node, inbox?.others ?? {});
    // An inbox gives only its oldest messages.
    if (inbox?.left > 0) {
        summaries.unshift(unreadRow(node, `${count(inbox.left, "later message")} not shown`));
    }

    const latestFirst = (a, b) => b.at - a.at;
    const all = [
        ...topics.heard.map((message) => messageRow(message, `#${preview(message.topic, 280)}`)),
        ...(inbox?.messages ?? []).map((message) => messageRow(message, node)),
        ...(sent ?? []).map((message) => sentRow(node, message)),
    ].sort(latestFirst);
    // The messages that somebody has asked for are shown however old they are.
    const rows = [...all.slice(0, MAX_ROWS), ...ofAgents].sort(latestFirst);

    const ifEmpty = "No recent messages. `knhk-mesh pub TOPIC TEXT` sends one.";
    return [
        heading([], "Messages"),
        card(
            "messages",
            "Topics and direct messages",
            [
                all.length >= MAX_ROWS && quiet(`the latest ${MAX_ROWS}`),
                (topics.hasSkipped || topics.hasMissed) && quiet("some were skipped"),
            ],
            table(["From", "To", "Message", "Time"], [...summaries, ...rows], ifEmpty),
        ),
    ];
}
