// Polls the node for the data of the page, while the page is visible.

import { $, badge, fill, prose } from "./dom.js";
import { showQueues } from "./queues.js";
import { showAgents, showClaims, showMessages, showPlaces, showSummary } from "./lists.js";
import { draw, replay } from "./picture.js";
import { MOST_ROWS, showFiles, showKeys } from "./stored.js";

const HISTORY_MS = 600_000;
// Rate limit on the characters of messages that the page reads in a second. It skips the rest.
const MOST_READ = 1_000_000;

const topics = { heard: [], hasSkipped: false, reading: null };
// For each request besides the picture, when it may be made again.
const due = new Map();
let picture;
let chosen = "";
let isPaused = false;

const isWatched = () => !isPaused && !document.hidden;
const chosenNode = () => picture.nodes.find((node) => node.name === chosen);

// Remove the token from the address bar, where a screenshot would show it.
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) sessionStorage.setItem("token", token);
  history.replaceState(null, "", location.pathname);
}

async function request(path, options = {}) {
  const headers = { Authorization: `Bearer ${sessionStorage.token}`, ...options.headers };
  const signal = AbortSignal.timeout(30_000);
  const response = await fetch(`v1/${path}`, { signal, ...options, headers });
  if (response.ok) return response;
  if (response.status === 401) sessionStorage.removeItem("token");
  const { error } = await response.json();
  throw new Error(`${error.message}; ${error.help}`);
}

const get = async (path, options) => (await request(path, options)).json();

async function loadAgents() {
  const query = new URLSearchParams({ node: picture.viewer_number, limit: 100 });
  if ($("agent-state").value) query.set("state", $("agent-state").value);
  if (chosen && !chosenNode()) query.set("region", chosen);
  showAgents(await get(`agents?${query}`));
}

async function loadQueues() {
  showQueues(await get(`picture/queues?node=${picture.viewer_number}`));
}

async function loadClaims() {
  showClaims(await get(`picture/claims?node=${picture.viewer_number}`));
}

// The answer is stale if the search has changed meanwhile.
async function loadStored(what, show) {
  const search = () => ({ prefix: $("prefix").value, scope: $("scope").value });
  const wanted = search();
  const [node, limit] = [picture.viewer_number, MOST_ROWS + 1];
  const query = new URLSearchParams({ ...wanted, node, limit });
  const found = await get(`${what}?${query}`);
  if (JSON.stringify(wanted) !== JSON.stringify(search())) return loadStored(what, show);
  show(found, wanted.prefix);
}

const loadKeys = () => loadStored("keys", showKeys);
const loadFiles = () => loadStored("files", showFiles);

// Reading an inbox removes nothing from it.
async function loadMessages() {
  const viewer = { name: picture.viewer, number: picture.viewer_number };
  const { name, number } = Number.isInteger(chosenNode()?.number) ? chosenNode() : viewer;
  const lists = await Promise.all([get(`mail?node=${number}`), get(`inbox?node=${number}`)]);
  showMessages(topics, name, ...lists);
}

async function listen() {
  topics.reading = new AbortController();
  const since = topics.hasSkipped ? "" : `&since_ms=${HISTORY_MS}`;
  const options = { signal: topics.reading.signal, headers: { Prefer: "wait=86400" } };
  const response = await request(`topics/*?node=${picture.viewer_number}${since}`, options);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  if (since) topics.heard = [];
  let [rest, read, start] = ["", 0, performance.now()];
  while (read < MOST_READ) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    const events = lines.filter((line) => line.startsWith("data:")).slice(-50);
    const messages = events.map((line) => JSON.parse(line.slice(5))).filter((one) => one.topic);
    topics.heard = [...topics.heard, ...messages].slice(-50);
    if (performance.now() > start + 1000) [read, start] = [0, performance.now()];
    read += value.length;
  }
  topics.hasSkipped = true;
  await reader.cancel();
}

// Runs `load` if it is due. The slower the node answers, the longer the next delay.
async function refresh(load, list) {
  const start = performance.now();
  if (start < due.get(load)) return;
  due.set(load, Infinity);
  await load().catch((error) => list && fill(list, prose(`Not available: ${error.message}.`)));
  const took = list ? performance.now() - start : 0;
  due.set(load, performance.now() + 2 * picture.refresh_ms + Math.min(3 * took, 10_000));
}

function show() {
  $("mesh").hidden = false;
  $("mesh").classList.remove("stale");
  $("drills").hidden = !picture.faults;
  const places = picture.nodes.length ? picture.nodes : picture.regions;
  if (!places.some((place) => place.name === chosen)) chosen = "";
  showSummary(picture);
  // The picture makes room for the problems, so that the buttons stay where they are.
  $("stage").style.setProperty("--problems", `${$("problems").offsetHeight}px`);
  showPlaces(picture, chosen);
  draw(picture, chosen);
}

function showFailure(text) {
  $("mesh").classList.add("stale");
  fill("verdict", badge("silent", "Not connected"));
  fill("problems", prose(text));
}

async function look() {
  if (!sessionStorage.token) {
    return showFailure("This page needs a token. Open the address that `knhk-mesh page` prints.");
  }
  const next = await get("picture", { signal: AbortSignal.timeout(10_000) }).catch(() => null);
  if (!isWatched() || !sessionStorage.token) return;
  if (!next) return showFailure("The node does not answer. `knhk-mesh up` starts it again.");
  if (next.viewer !== picture?.viewer) topics.reading?.abort();
  picture = next;
  show();
  replay(picture);
  refresh(listen);
  refresh(loadQueues, "queues");
  refresh(loadAgents, "agents");
  refresh(loadClaims, "claims");
  refresh(loadMessages, "messages");
  refresh(loadKeys, "keys");
  refresh(loadFiles, "files");
}

async function keepLooking() {
  try {
    if (isWatched()) await look();
    else topics.reading?.abort();
  } finally {
    setTimeout(keepLooking, picture?.refresh_ms ?? 400);
  }
}

function reloadAgents() {
  if (due.get(loadAgents) !== Infinity) due.delete(loadAgents);
}

function search() {
  for (const [load, list] of [[loadKeys, "keys"], [loadFiles, "files"]]) {
    if (due.get(load) !== Infinity) due.delete(load);
    refresh(load, list);
  }
}

function choose(name) {
  chosen = name;
  reloadAgents();
  showPlaces(picture, chosen);
  draw(picture, chosen);
}

// The nodes of a drill: the chosen ones, or else random ones.
function whom(random) {
  if (!chosen) return random;
  return chosenNode() ? { nodes: [chosen] } : { region: chosen };
}

function act(method, path, body) {
  fill("refusal");
  request(path, { method, body }).catch((error) => fill("refusal", `Refused: ${error.message}.`));
}

const drill = (order) => act("POST", "faults", JSON.stringify(order));

$("kill").onclick = () => drill({ kill: whom({ count: 1 }) });
$("partition").onclick = () => drill({ partition: whom({ share: 0.3 }) });
$("heal").onclick = () => act("DELETE", "faults");
$("publish").onclick = () =>
  act("POST", `topics/page?node=${chosenNode()?.number ?? picture.viewer_number}`, "hello");
$("selection").onchange = ({ target }) => choose(target.value);
$("picture").onclick = ({ target }) => choose(target.closest(".place")?.dataset.name ?? "");
$("agent-state").onchange = reloadAgents;
$("prefix").oninput = search;
$("scope").onchange = search;
$("pause").onclick = () => {
  isPaused = !isPaused;
  fill("pause", isPaused ? "Resume" : "Pause");
};
addEventListener("hashchange", takeToken);
new ResizeObserver(() => picture && draw(picture, chosen)).observe($("stage"));

fill("caption", "The next write or message shows its way here, in slow motion");
takeToken();
keepLooking();
