// Takes the token from the address, and draws the view that the address names while it is visible.

import { agentsView } from "./agents.js";
import {
    awaitsFirstAnswer,
    chosenNode,
    dropUnused,
    isOverdue,
    isReadOnly,
    resetSession,
    session,
    stopUndrawn,
    useGet,
    useStatus,
} from "./api.js";
import { $, fill, html } from "./dom.js";
import { sentence } from "./format.js";
import { machineView, machinesView } from "./machines.js";
import { messagesView, stopListening } from "./messages.js";
import { drawNetwork, networkProblems, networkView, usePicture } from "./network.js";
import { overview } from "./overview.js";
import { queueView } from "./queue.js";
import { currentRoute, href } from "./route.js";
import { followHistory, restoreScroll } from "./scroll.js";
import { storedView } from "./stored.js";
import { taskView } from "./task.js";
import { badge, bold, heading, link, loaded, prose } from "./widgets.js";

const TICK_MS = 250;
// The views of a section are chosen by the length of the path.
const SECTIONS = new Map([
    ["queues", { title: "Work", views: [overview, queueView, taskView] }],
    ["machines", { title: "Machines", views: [machinesView, machineView] }],
    ["agents", { title: "Agents", views: [agentsView] }],
    ["messages", { title: "Messages", views: [messagesView] }],
    ["data", { title: "Data", views: [storedView] }],
    ["network", { title: "Network", views: [networkView] }],
]);
const NO_TOKEN = "This tab has no valid token. Open the address that `knhk-mesh page` prints.";
const UNREACHABLE =
    "The node does not answer, so this may be out of date. If it has stopped, `knhk-mesh up` starts " +
    "it. After a restart it has a new address, which `knhk-mesh page` prints.";
const OVERDUE = "The node takes long to answer, so this may be out of date.";

let isPaused = false;
let isScheduled = false;
let shownPath;
let shownCause;

// Removes the token from the address bar, where a screenshot would show it.
function takeToken() {
    const { token, node = 0 } = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
    if (!token) return;
    sessionStorage.setItem("token", token);
    sessionStorage.setItem("node", node);
    history.replaceState(null, "", location.pathname + (sessionStorage.wanted ?? ""));
    sessionStorage.removeItem("wanted");
    resetSession();
}

const unknownView = () => [heading([], "No such view"), link(href([]), "Back to the work")];

// Returns the elements of the view, and the problems above it.
function content() {
    if (!sessionStorage.token) {
        sessionStorage.setItem("wanted", location.hash);
        return [heading([], "Not connected"), [NO_TOKEN]];
    }
    const rights = useGet("rights", {}, { version: true, unchanged: 60_000, every: 500 });
    session.rights = rights.data;
    // In `knhk-mesh dev`, the chosen node may have been killed.
    const needsPicture =
        rights.data?.faults ||
        rights.error?.code === "unreachable" ||
        session.node !== chosenNode();
    if (needsPicture) usePicture();
    if (!rights.data) return [loaded(rights), []];
    if (!location.hash && rights.data.faults) history.replaceState(null, "", href(["network"]));
    const route = currentRoute();
    const views = SECTIONS.get(route.parts[0] ?? "queues")?.views ?? [unknownView];
    const view = views[Math.max(0, Math.min(route.parts.length, views.length) - 1)];
    if (view !== messagesView) stopListening();
    const picture = view === networkView ? usePicture().data : null;
    // The picture is always that of the first node that runs.
    const node = picture?.viewer_number === session.node ? picture : useStatus().data;
    // The picture of the network has no list of warnings.
    const warnings =
        node?.warnings?.map((it) => it.message) ?? node?.copies?.map((it) => it.warning) ?? [];
    const messages = [...(node?.problems ?? []).map((it) => it.message), ...warnings];
    fill(
        "viewer",
        node &&
            html(
                "span",
                {},
                bold(node.viewer ?? node.name),
                html("span", { class: "mesh" }, ` in mesh ${node.mesh.slice(0, 8)}`),
            ),
        isReadOnly() && badge("waiting", "read-only"),
    );
    return [
        view(route),
        [...messages.filter(Boolean).map(sentence), ...(picture ? networkProblems(picture) : [])],
    ];
}

function draw() {
    isScheduled = false;
    if (isPaused || document.hidden) {
        stopListening();
        stopUndrawn();
        return;
    }

    const [view, problems] = content();
    const isReturning = followHistory();
    const { parts } = currentRoute();
    const path = parts.join("/");
    const isUnreachable = !session.isReachable && Boolean(sessionStorage.token);
    const isStale = isUnreachable || isOverdue();
    if (isStale) problems.unshift(OVERDUE);
    fill(
        "nav",
        [...SECTIONS].map(([name, { title }]) =>
            html(
                "a",
                { href: href([name]), "aria-current": name === (parts[0] ?? "queues") && "page" },
                title,
            ),
        ),
    );
    fill(
        "problems",
        (isUnreachable ? [UNREACHABLE] : problems).map((text) => prose(text, "warning")),
    );
    fill("view", html("div", { class: isStale ? "stack stale" : "stack", "data-key": path }, view));
    drawNetwork();
    stopUndrawn();
    dropUnused();
    const title = document.querySelector("h1");
    document.title = `${title?.textContent ?? "Connecting"} · knhk-mesh`;
    if (title && path !== shownPath) {
        if (shownPath !== undefined) title.focus({ preventScroll: isReturning });
        shownPath = path;
    }
    // The list that an error filters may be below the screen.
    const { cause } = currentRoute().query;
    if (cause && cause !== shownCause && !isReturning) $("tasks")?.scrollIntoView();
    shownCause = cause;
    restoreScroll(!awaitsFirstAnswer());
}

function schedule() {
    if (!isScheduled) setTimeout(draw);
    isScheduled = true;
}

function setPaused(paused) {
    isPaused = paused;
    fill("pause", paused ? "Resume" : "Pause");
    schedule();
}

// Only a tab that a script opens inherits the token of this one.
function openInNewTab(event) {
    const target = event.target.closest("a[href^='#']");
    if (!target || !(event.button === 1 || event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    open(target.href);
}

$("pause").onclick = () => setPaused(!isPaused);
addEventListener("hashchange", () => {
    takeToken();
    setPaused(false);
});
addEventListener("input", () => setPaused(false));
addEventListener("click", openInNewTab);
addEventListener("auxclick", openInNewTab);
addEventListener("render", schedule);
document.addEventListener("visibilitychange", schedule);
setInterval(schedule, TICK_MS);
takeToken();
draw();
