// Draws the places (nodes, or the regions of a large mesh) on a ring, and replays updates.

import { $, fill, html, svg } from "./dom.js";
import { clip, count, isIndirect, sum, words } from "./format.js";

// The animation is slowed down, because an update crosses a link too fast to be seen.
const HOP_MS = 650;
const MAX_DOTS = 100;
const GOLDEN_ANGLE = Math.PI * (3 - Math.sqrt(5));
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
const compact = new Intl.NumberFormat("en", { notation: "compact" }).format;

let points = [];
let played = { reached: new Map(), until: 0, isMessage: false };

const commonest = (counts) => Object.keys(counts).sort((a, b) => counts[b] - counts[a])[0];

function placesOf({ nodes, regions }) {
    if (nodes.length > 0) return nodes;
    return regions.map((region) => ({ ...region, state: commonest(region.nodes) }));
}

function layOut(picture, places) {
    const { width, height } = $("picture").getBoundingClientRect();
    const isLarge = picture.nodes.length === 0;
    const isNarrow = width < 560;
    const gap = isLarge || picture.regions.length === 1 ? 0 : Math.max(0.6, places.length / 40);
    const steps = places.length + gap * picture.regions.length;
    const room = (Math.min(width, height) - 110) / steps;
    const r = Math.max(3, isLarge ? Math.min(44, room) : Math.min(isNarrow ? 13 : 19, room * 1.4));
    const ry = height / 2 - r - 46;
    const rx = Math.min(ry * 1.5, width / 2 - r - (isNarrow ? 62 : 116));
    let step = -1;
    const all = places.map((place, i) => {
        step += i > 0 && place.region !== places[i - 1].region ? 1 + gap : 1;
        const angle = 2 * Math.PI * (step / steps - (places.length === 2 ? 0.5 : 0.25));
        const [dx, dy] = [Math.cos(angle), Math.sin(angle)];
        const out = places.length === 1 ? 0 : 1;
        return { x: Math.round(dx * rx * out), y: Math.round(dy * ry * out), dx, dy, r, isNarrow };
    });
    for (const layer of $("picture").children) {
        layer.setAttribute("transform", `translate(${width / 2} ${height / 2})`);
    }
    return all;
}

// Links bend towards the middle, so that they do not run through the neighbours.
function curve(from, to) {
    const [a, b] = [points[from], points[to]];
    return `M${a.x} ${a.y}Q${(a.x + b.x) * 0.3125} ${(a.y + b.y) * 0.3125} ${b.x} ${b.y}`;
}

function mark(state, x, y, r) {
    const look = { class: `mark ${state}`, "stroke-width": Math.max(1, r / 3) };
    if (state === "cut_off") {
        const s = r * 1.25;
        return svg("path", { ...look, d: `M${x - s} ${y}l${s} ${s} ${s} ${-s} ${-s} ${-s}z` });
    }
    if (state === "killed" || state === "silent") {
        const s = r * 1.4;
        return svg("path", {
            ...look,
            d: `M${x - s / 2} ${y - s / 2}l${s} ${s}m0 ${-s}l${-s} ${s}`,
        });
    }
    return svg("circle", { ...look, cx: x, cy: y, r });
}

// The nodes of a region. A state that occurs gets at least one dot.
function dots(counts, { x, y, r }) {
    const share = Math.min(1, MAX_DOTS / sum(counts));
    const states = Object.entries(counts).flatMap(([s, n]) => Array(Math.ceil(n * share)).fill(s));
    const unit = (r * 0.86) / Math.sqrt(states.length);
    return states.map((state, i) => {
        const [far, angle] = [unit * Math.sqrt(i + 0.5), i * GOLDEN_ANGLE];
        return mark(state, x + far * Math.cos(angle), y + far * Math.sin(angle), unit * 0.55);
    });
}

function label({ x, y, dx, dy, r, isNarrow }, title, note) {
    const side = Math.abs(dx) < 0.15 ? "" : dx > 0 ? "start" : "end";
    const at = { x: x + dx * (r + (isNarrow ? 7 : 12)), y: y + dy * (r + 22) };
    const name = clip(title, isNarrow ? 8 : 15);
    if (isNarrow || !note) return [svg("text", { ...at, class: side }, name)];
    return [
        svg("text", { ...at, dy: -7, class: side }, name),
        svg("text", { ...at, dy: 8, class: `quiet ${side}` }, clip(note, 20)),
    ];
}

function noteOf(place, picture) {
    if (!["converged", "differs", "not_asked"].includes(place.state)) return words(place.state);
    if (place.nodes) return `${compact(sum(place.agents))} agents`;
    if (picture.regions.length > 1) return place.region;
    return [place.role, place.agents && count(place.agents, "agent")].filter(Boolean).join(" · ");
}

export function draw(picture, chosen) {
    const places = placesOf(picture);
    const before = JSON.stringify(points);
    points = layOut(picture, places);
    if (JSON.stringify(points) !== before) fill("wave");

    // One path for each kind of link is much cheaper than thousands of elements.
    const paths = { lazy: "", tree: "", severed: "", chosen: "", indirect: "" };
    for (const { from, to, tree } of picture.links) {
        const ends = [places[from], places[to]];
        let kind = tree ? "tree" : "lazy";
        if (ends.some((end) => end.name === chosen)) kind = "chosen";
        // Only the viewer's own paths are known.
        if (ends.some((end) => end.name === picture.viewer) && ends.some(isIndirect))
            kind = "indirect";
        if (ends.filter((end) => end.state === "cut_off").length === 1) kind = "severed";
        paths[kind] += curve(from, to);
    }
    $("links").classList.toggle("dense", picture.links.length > 300);
    fill(
        "links",
        Object.entries(paths).map(([kind, d]) => svg("path", { class: kind, d })),
    );

    const hasNames = places.length <= (points[0].isNarrow ? 14 : 24);
    const drawn = places.map((place, i) => {
        const { x, y, r } = points[i];
        const classes = `place ${place.state} ${place.name === chosen ? "chosen" : ""}`;
        return svg(
            "g",
            { class: classes, "data-name": place.name },
            svg("title", {}, `${place.name}: ${words(place.state)}`),
            svg("circle", { class: `halo ${place.role ?? ""}`, cx: x, cy: y, r }),
            place.nodes
                ? dots(place.nodes, points[i])
                : mark(place.state, x, y, Math.max(2, r / 2)),
            hasNames ? label(points[i], place.name, noteOf(place, picture)) : [],
        );
    });
    const regions = (hasNames ? [] : picture.regions).flatMap(({ name }) => {
        const own = points.filter((_, i) => places[i].region === name);
        return own.length > 0 ? label(own[own.length >> 1], name, count(own.length, "node")) : [];
    });
    fill("places", drawn, regions);
}

// The number of links that an update crossed to a place. Nodes that lie can report a cycle.
function depth(update, place) {
    const passed = new Set();
    for (; place in update.came_from && !passed.has(place); place = update.came_from[place]) {
        passed.add(place);
    }
    return Math.min(passed.size, 12);
}

// Animates the path of an update that was not shown yet, or that has come further since.
export function replay({ updates }) {
    const known = (update) => played.reached.get(update.id) ?? 0;
    const fresh = updates.filter((update) => update.reached > known(update));
    // The newest one may still be on its way.
    const [update] = fresh.sort((a, b) => b.is_message - a.is_message || b.reached - a.reached);
    // Nodes write records by themselves all the time, so a message does not wait for those.
    const goesFirst = update?.is_message && !played.isMessage;
    if (!update || (performance.now() < played.until && !goesFirst)) return;

    const hops = Object.entries(update.came_from).map(([to, from]) => [from, Number(to)]);
    const deepest = Math.max(1, ...hops.map(([, to]) => depth(update, to)));
    const duration = reducedMotion.matches ? 0 : Math.min(HOP_MS, (4 * HOP_MS) / deepest);
    const { x, y, r } = points[update.origin];
    const wave = svg("g", {}, svg("circle", { cx: x, cy: y, r: r + 6 }));
    $("wave").replaceChildren(wave);
    for (const [from, to] of hops) {
        const timing = {
            duration,
            delay: (depth(update, to) - 1) * duration,
            easing: "ease-in-out",
        };
        const trail = svg("path", { class: "trail", d: curve(from, to), pathLength: 1 });
        const spark = svg("path", { class: "spark", d: curve(from, to), pathLength: 1 });
        wave.append(trail, spark);
        trail.animate({ strokeDashoffset: [1, 0] }, { ...timing, fill: "backwards" });
        spark.animate({ strokeDashoffset: [0, -1], opacity: [1, 1] }, timing);
    }
    const length = deepest * duration;
    wave.animate({ opacity: [1, 0] }, { delay: length + 4000, duration, fill: "forwards" });
    played = {
        reached: new Map(updates.map((one) => [one.id, Math.max(one.reached, known(one))])),
        until: performance.now() + length + 1000,
        isMessage: update.is_message,
    };
    fill(
        "caption",
        update.is_message ? "A message from " : "An update from ",
        html("b", {}, update.author),
        ` reached ${count(update.reached, "node")} in ${update.took_ms || "under 1"} ms`,
    );
}
