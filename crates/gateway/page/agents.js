// The agents with what they hold, and the claims.

import { reopenButton } from "./actions.js";
import { useGet } from "./api.js";
import { html } from "./dom.js";
import { duration, number } from "./format.js";
import { useUsage } from "./machines.js";
import { replaceQuery, taskHref } from "./route.js";
import {
    badge,
    bold,
    card,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    searchBox,
    select,
    table,
} from "./widgets.js";
import { useBothScopes, useWorkers } from "./work.js";

const MAX_ROWS = 100;
const MAX_HELD = 5;
// Each machine is asked for the unread messages of its agents.
const MAX_ASKED = 16;
const STATES = ["waiting", "working", "starting", "idle", "asleep"];
// The note of a session begins with this while no hook waits for its mail.
const CANNOT_BE_WOKEN = /^cannot be woken;? ?/;

function useClaims(prefix) {
    const both = useBothScopes("claims", { every: 3000 }, { prefix, limit: 1000 });
    return { data: both.data, error: both.error ?? both.regionError };
}

function holdings({ address }, workers, claims) {
    const tasks = workers
        .filter((worker) => worker.name === address)
        .flatMap(({ queue, scope, tasks }) =>
            tasks.map((id) => link(taskHref({ name: queue, scope }, id), `${queue}/${id}`)),
        );
    const held = claims.filter((claim) => claim.holder === address && claim.state === "held");
    const all = [...tasks, ...held.map((claim) => mono(claim.name))];
    return [
        all.slice(0, MAX_HELD).map((one) => html("div", {}, one)),
        all.length > MAX_HELD && quiet(`${all.length - MAX_HELD} more`),
    ];
}

function agentTable(agents) {
    const workers = useWorkers() ?? [];
    const claims = useClaims().data ?? [];
    const nodes = [...new Set(agents.map((agent) => agent.node))].sort().slice(0, MAX_ASKED);
    const unread = new Map(nodes.map((node) => [node, useUsage(node).data?.unread]));
    const row = (agent) => {
        const mail = unread.get(agent.node) && new Map(Object.entries(unread.get(agent.node)));
        return [
            bold(agent.address),
            [
                badge(agent.state),
                CANNOT_BE_WOKEN.test(agent.note) && badge("cut_off", "cannot be woken"),
            ],
            holdings(agent, workers, claims),
            mail ? number(mail.get(agent.address.split("@")[0]) ?? 0) : quiet("unknown"),
            agent.note.replace(CANNOT_BE_WOKEN, "") || quiet(agent.skills.join(", ")),
        ];
    };
    const rank = (agent) => STATES.indexOf(agent.state);
    const sorted = agents.toSorted(
        (a, b) => rank(a) - rank(b) || a.address.localeCompare(b.address),
    );
    const ifEmpty = "No agents to list. `knhk-mesh setup claude` or `setup codex` connects one.";
    return table(
        ["Agent", "State", "Holds", "Unread messages", "Note or skills"],
        sorted.map(row),
        ifEmpty,
    );
}

function suspicion({ frozen, status }) {
    if (frozen) return "it answers nothing, not even for its card";
    if (status) return `its calls fail with the status ${status}`;
    return "its calls get an incomplete answer, or a stream with an error";
}

function serverState(load) {
    if (!load) return quiet("unknown");
    if (load.down) return badge("failed", "down");
    if (!load.suspect) return badge("here", "up");
    return [badge("cut_off", "suspect"), html("div", {}, quiet(suspicion(load.suspect)))];
}

function serverTable(servers) {
    const row = ({ address, limited, load }) => [
        [bold(address), limited && quiet(" limited member")],
        serverState(load),
        load && [number(load.open), load.concurrency && quiet(` of ${load.concurrency}`)],
        load && number(load.calls),
        load && number(load.failures),
    ];
    return table(["Server", "State", "Open calls", "Calls", "Failures"], servers.map(row));
}

function claimTable(claims) {
    const row = (claim) => ({
        key: `${claim.scope} ${claim.name}`,
        cells: [
            [bold(claim.name), claim.scope && quiet(" region")],
            badge(claim.state),
            claim.holder,
            duration(claim.left_ms),
            reopenButton(claim),
        ],
    });
    const sorted = claims.toSorted((a, b) => (a.state !== "held") - (b.state !== "held"));
    const ifEmpty = "No claims to list. `knhk-mesh claim NAME -- COMMAND` takes one.";
    return [
        table(
            ["Claim", "State", "Holder", "Free in", "Action"],
            sorted.slice(0, MAX_ROWS).map(row),
            ifEmpty,
        ),
        claims.length > MAX_ROWS &&
            prose(`These are ${MAX_ROWS}. The search finds the others.`, "footer"),
    ];
}

export function agentsView({ query: { state = "", prefix } }) {
    const found = useGet("agents", { state, limit: MAX_ROWS }, { mayBeSlow: true });
    const { agents, total, unanswered } = found.data ?? {};
    const servers = useGet("exposed", {}, { every: 3000 }).data ?? [];
    const states = { "": "any state", ...Object.fromEntries(STATES.map((name) => [name, name])) };
    return [
        heading([], "Agents"),
        card(
            "agents",
            "Attached agents",
            [
                agents &&
                    quiet(
                        agents.length < total && `${agents.length} of `,
                        number(total),
                        unanswered > 0 && `; no answer from ${unanswered} of the machines`,
                    ),
                select("agent-state", "State of the agents", states, state, (it) =>
                    replaceQuery({ state: it }),
                ),
            ],
            loaded(found, () => agentTable(agents)),
        ),
        servers.length > 0 && card("servers", "Exposed servers", [], serverTable(servers)),
        card(
            "claims",
            "Claims",
            searchBox("search", "Search by prefix", prefix, (it) => replaceQuery({ prefix: it })),
            loaded(useClaims(prefix), claimTable),
        ),
    ];
}
