// The picture of the network with its tables, and the faults of `knhk-mesh dev`.

import { run } from "./actions.js";
import { chosenNode, invalidate, post, request, session, useGet } from "./api.js";
import { $, html, svg } from "./dom.js";
import { count, isIndirect, number, pathOf, sentence, some, sum, words } from "./format.js";
import { draw, replay } from "./picture.js";
import { currentRoute, replaceQuery } from "./route.js";
import {
    badge,
    bold,
    card,
    facts,
    heading,
    loaded,
    prose,
    quiet,
    select,
    table,
} from "./widgets.js";

let picture;

const placesOf = ({ nodes, regions }) => (nodes.length ? nodes : regions);
const choose = (chosen) => replaceQuery({ chosen });
const badges = (counts) =>
    Object.entries(counts).map(([state, n]) => badge(state, `${number(n)} ${words(state)}`));

// In `knhk-mesh dev`, all views ask the chosen node. While that is killed, they ask the node that
// the picture names, which is one that runs.
export function usePicture() {
    const found = useGet("picture", {}, { every: picture?.refresh_ms ?? 400, isCheap: true });
    picture = found.data;
    if (!picture) return found;

    const isKilled = picture.faults?.killed.includes(chosenNode());
    const node = isKilled ? picture.viewer_number : chosenNode();
    if (node !== session.node) {
        session.node = node;
        invalidate();
    }
    return found;
}

function total(regions, what) {
    const counts = {};
    for (const [state, n] of regions.flatMap((region) => Object.entries(region[what]))) {
        counts[state] = (counts[state] ?? 0) + n;
    }
    return counts;
}

export function networkProblems({ nodes, regions, faults }) {
    const advice = {
        killed: "Press Heal for a restart.",
        silent: "Run `knhk-mesh status` there, and `knhk-mesh up` if no node runs.",
        cut_off: faults
            ? "Press Heal to end the drill."
            : "Start the members that are off, or check the network with `knhk-mesh doctor`.",
    };
    const all = [];
    for (const [state, help] of Object.entries(advice)) {
        const inRegion = (region) => `${count(region.nodes[state], "node")} in ${region.name}`;
        const who = nodes.length
            ? nodes.filter((node) => node.state === state).map((node) => node.name)
            : regions.filter((region) => region.nodes[state]).map(inRegion);
        if (who.length) all.push(`${sentence(`${words(state)}: ${some(who, 6)}`)} ${help}`);
    }
    if (faults?.delay) all.push("A drill delays or drops datagrams. Press Heal to end it.");
    if (faults?.lying.length) all.push("A drill makes aggregators lie. Press Heal to end it.");
    return all;
}

function verdict() {
    const nodes = total(picture.regions, "nodes");
    const { converged = 0, not_asked = 0 } = nodes;
    const asked = count(sum(nodes) - not_asked, not_asked ? "asked node" : "node");
    const hasProblems = picture.problems.length + networkProblems(picture).length > 0;
    const tone = hasProblems ? "cut_off" : nodes.differs ? "differs" : "converged";
    return html("p", { id: "verdict" }, badge(tone, `${converged} of ${asked} converged`));
}

const chosenAmong = (places) => places.find(({ name }) => name === currentRoute().query.chosen);

// A drill applies to the chosen node or region, or else to random nodes. The choice is read at the
// click, because the view may not have been drawn since it has changed.
function whom(random) {
    const place = chosenAmong(placesOf(picture));
    if (!place) return random;
    return picture.nodes.length ? { nodes: [place.name] } : { region: place.name };
}

function drills() {
    const control = (id, text, act) =>
        html("button", { id, onclick: () => run(() => act().then(() => "")) }, text);
    const sender = () => ({ node: chosenAmong(picture.nodes)?.number ?? session.node });
    return html(
        "span",
        { id: "drills" },
        control("publish", "Send a message", () =>
            request("topics/page", sender(), { method: "POST", body: "hello" }),
        ),
        control("kill", "Kill", () => post("faults", {}, { kill: whom({ count: 1 }) })),
        control("partition", "Partition", () =>
            post("faults", {}, { partition: whom({ share: 0.3 }) }),
        ),
        control("heal", "Heal", () => request("faults", {}, { method: "DELETE" })),
    );
}

function stage(chosen, linked) {
    const { nodes, regions } = picture;
    const [states, agents] = [total(regions, "nodes"), total(regions, "agents")];
    const keys = nodes.length
        ? ["ring: leader or voter", "thick link: part of the tree"]
        : ["dots: the nodes of a region"];
    if (nodes.some(isIndirect)) keys.push("dashed link: relayed or over TCP");
    const names = Object.fromEntries(placesOf(picture).map(({ name }) => [name, name]));
    const options = { "": nodes.length ? "Choose a node" : "Choose a region", ...names };
    const onclick = ({ target }) => choose(target.closest(".place")?.dataset.name);
    return html(
        "section",
        { id: "stage", class: "card", "aria-label": "The mesh" },
        html(
            "div",
            { id: "figures", class: "content" },
            facts(
                {
                    Nodes: number(sum(states)),
                    Agents: number(sum(agents)),
                    Regions: number(regions.length),
                    Leader: picture.leader ?? "none",
                    Protocol: `version ${picture.mesh_version}`,
                },
                "facts large",
            ),
        ),
        svg(
            "svg",
            {
                id: "picture",
                role: "img",
                "aria-label": "Nodes and links, as in the tables below",
                onclick,
                "data-keep": true,
            },
            ["links", "wave", "places"].map((id) => svg("g", { id })),
        ),
        html(
            "p",
            { id: "caption", "data-keep": true },
            "The next write or message shows its way here, in slow motion",
        ),
        html(
            "p",
            { id: "legend" },
            [...new Set(["converged", "differs", ...Object.keys(states)])].map((state) =>
                badge(state),
            ),
            keys.map((key) => quiet(key)),
        ),
        html(
            "div",
            { id: "controls" },
            select("selection", "Node or region", options, chosen, choose),
            picture.faults && !session.rights.token && drills(),
            linked &&
                html(
                    "p",
                    { id: "detail", class: "quiet" },
                    `${chosen} is linked with ${some(linked, 64) || "nobody"}.`,
                ),
        ),
    );
}

function places(wanted) {
    const { nodes, regions, links, leader, viewer } = picture;
    const all = placesOf(picture);
    const peers = all.map(() => []);
    for (const { from, to } of links) {
        peers[from].push(all[to].name);
        peers[to].push(all[from].name);
    }
    const at = all.findIndex((place) => place.name === wanted);
    const releases = (r) => Object.entries(r.releases).map(([name, n]) => `${name} (${number(n)})`);
    const ofRegion = (r) => [
        bold(r.name),
        badges(r.nodes),
        r.leader ?? leader ?? "none",
        badges(r.agents),
        some(releases(r), 4),
    ];
    const ofNode = (n, i) => [
        bold(n.name),
        badge(n.state),
        n.region,
        n.role,
        number(n.agents),
        pathOf(n),
        some(peers[i], 6),
    ];
    const titles = [
        "Node",
        "State",
        "Region",
        "Role",
        "Agents",
        `Path from ${viewer}`,
        "Linked with",
    ];
    return [
        stage(at < 0 ? "" : wanted, peers[at]),
        card(
            "regions",
            "Regions",
            null,
            table(["Region", "Nodes", "Leader", "Agents", "Releases"], regions.map(ofRegion), ""),
        ),
        card(
            "nodes",
            "Nodes",
            picture.upgrade && quiet(sentence(picture.upgrade)),
            nodes.length
                ? table(titles, nodes.map(ofNode), "")
                : prose("Above 200 nodes, see Machines.", "empty"),
        ),
    ];
}

export function networkView({ query }) {
    const found = usePicture();
    return [
        heading([], "Network", picture && verdict()),
        loaded(found, () => places(query.chosen)),
    ];
}

// The drawing needs the size of its element, so it follows the rest of the view.
export function drawNetwork() {
    if (!$("picture")) return;
    // The picture makes room for the problems, so that the buttons stay where they are.
    $("view").style.setProperty("--top", `${$("stage").offsetTop}px`);
    draw(picture, currentRoute().query.chosen);
    replay(picture);
}
