// The latest messages: those on topics, and the direct ones of this node.

import { render, request, session, useGet, useStatus } from "./api.js";
import { address, clock, preview, words } from "./format.js";
import { bold, card, heading, mono, quiet, table } from "./widgets.js";

const HISTORY_MS = 600_000;
const MAX_ROWS = 50;
// Rate limit on the characters of messages that the page reads in a second. It skips the rest.
const MAX_READ = 1_000_000;
const RECONNECT_MS = 1000;

const topics = { heard: [], hasSkipped: false, reading: null, node: 0 };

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
        const messages = events.map((line) => JSON.parse(line.slice(5))).filter((one) => one.topic);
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

// Reading an inbox removes nothing from it. An agent token cannot see the node's messages.
export function messagesView() {
    keepListening();
    const node = useStatus().data?.name ?? "";
    const [sent, inbox] = ["mail", "inbox"].map((path) =>
        session.rights.token ? null : useGet(path).data,
    );
    const from = (m) => address(m.sender_agent, m.sender_name ?? m.sender.slice(0, 8));
    const to = (m) => address(m.agent, m.to_name ?? m.to.slice(0, 8));
    const all = [
        ...topics.heard.map((m) => [
            m.at_ms,
            from(m),
            `#${preview(m.topic, 280)}`,
            mono(preview(m.message, 280)),
        ]),
        ...(inbox?.messages ?? []).map((m) => [
            m.at_ms,
            from(m),
            node,
            mono(preview(m.message, 280)),
        ]),
        ...(sent ?? []).map((m) => [m.at_ms, node, to(m), quiet(`direct, ${words(m.state)}`)]),
    ];
    const row = ([at, sender, receiver, text]) => [bold(sender), receiver, text, quiet(clock(at))];
    const rows = all
        .sort((a, b) => b[0] - a[0])
        .slice(0, MAX_ROWS)
        .map(row);
    const ifEmpty = "No recent messages. `knhk-mesh pub TOPIC TEXT` sends one.";
    return [
        heading([], "Messages"),
        card(
            "messages",
            "Topics and direct messages",
            topics.hasSkipped && quiet("some were skipped"),
            table(["From", "To", "Message", "Time"], rows, ifEmpty),
        ),
    ];
}
