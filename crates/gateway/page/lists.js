// The figures, the problems and the tables.

import {
  $, badge, clip, count, fill, html, isIndirect, number, prose, sum, table, words,
} from "./dom.js";

const quiet = (text) => html("span", { class: "quiet" }, text);
const bold = (text) => html("b", {}, text);
const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
const address = (agent, node) => (agent ? `${agent}@${node}` : node);
const content = (data) => (typeof data === "string" ? clip(data, 280) : "(not text)");
const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);
const badges = (counts) =>
  Object.entries(counts).map(([state, n]) => badge(state, `${number(n)} ${words(state)}`));

function some(names, most) {
  const rest = names.length > most ? ` and ${names.length - most} more` : "";
  return names.slice(0, most).join(", ") + rest;
}

function total(regions, what) {
  const counts = {};
  for (const [state, n] of regions.flatMap((region) => Object.entries(region[what]))) {
    counts[state] = (counts[state] ?? 0) + n;
  }
  return counts;
}

function problemsOf({ nodes, regions, problems, faults }) {
  const advice = {
    killed: "Press Heal for a restart.",
    silent: "Run `knhk-mesh status` there, and `knhk-mesh up` if no node runs.",
    cut_off: faults
      ? "Press Heal to end the drill."
      : "Start the members that are off, or check the network with `knhk-mesh doctor`.",
  };
  const all = problems.map((problem) => sentence(problem.message));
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

export function showSummary(picture) {
  const nodes = total(picture.regions, "nodes");
  const agents = total(picture.regions, "agents");
  const problems = problemsOf(picture);
  const { converged = 0, not_asked = 0 } = nodes;
  const asked = count(sum(nodes) - not_asked, not_asked ? "asked node" : "node");
  const tone = problems.length ? "cut_off" : nodes.differs ? "differs" : "converged";
  fill("verdict", badge(tone, `${converged} of ${asked} converged`));
  fill("viewer", `mesh ${picture.mesh.slice(0, 8)}, seen from ${picture.viewer}`);
  const warnings = picture.copies.map((copies) => copies.warning).filter(Boolean);
  fill("problems", [...problems, ...warnings.map(sentence)].map(prose));
  const holders = picture.copies[0]?.current.join(", ");
  fill("copies", holders ? `Tasks and claims are stored on ${holders}.` : []);
  fill("upgrade", picture.upgrade ? sentence(picture.upgrade) : []);
  const figures = Object.entries({
    Nodes: number(sum(nodes)),
    Agents: number(sum(agents)),
    Working: number(agents.working ?? 0),
    Regions: number(picture.regions.length),
    Leader: picture.leader ?? "none",
    Protocol: `version ${picture.mesh_version}`,
  });
  const figure = ([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value));
  fill("figures", figures.map(figure));
  const states = new Set(["converged", "differs", ...Object.keys(nodes)]);
  const keys = picture.nodes.length
    ? [quiet("ring: leader or voter"), quiet("thick link: part of the tree")]
    : [quiet("dots: the nodes of a region")];
  if (picture.nodes.some(isIndirect)) keys.push(quiet("dashed link: relayed or over TCP"));
  fill("legend", [...states].map((state) => badge(state)), keys);
}

const pathOf = ({ path, relay }) =>
  relay ? `relayed by ${relay}` : path === "tcp" ? "over TCP" : (path ?? "");

export function showPlaces({ nodes, regions, links, leader, viewer }, chosen) {
  const places = nodes.length ? nodes : regions;
  const peers = places.map(() => []);
  for (const { from, to } of links) {
    peers[from].push(places[to].name);
    peers[to].push(places[from].name);
  }
  const releases = (r) => Object.entries(r.releases).map(([name, n]) => `${name} (${number(n)})`);
  const ofRegion = (r) => [
    bold(r.name), badges(r.nodes), r.leader ?? leader ?? "none", badges(r.agents),
    some(releases(r), 4),
  ];
  fill("regions", table(["Region", "Nodes", "Leader", "Agents", "Releases"], regions.map(ofRegion)));
  const ofNode = (n, i) => [
    bold(n.name), badge(n.state), n.region, n.role ?? "", number(n.agents), n.release ?? "",
    pathOf(n), some(peers[i], 6),
  ];
  const from = `Path from ${viewer}`;
  const titles = ["Node", "State", "Region", "Role", "Agents", "Release", from, "Linked with"];
  fill("nodes", table(titles, nodes.map(ofNode), "Above 200 nodes, `knhk-mesh peers` lists them."));

  const options = (label, all) =>
    html("optgroup", { label }, all.map(({ name }) => html("option", {}, name)));
  const none = html("option", { value: "" }, nodes.length ? "Choose a node" : "Choose a region");
  fill("selection", none, options(nodes.length ? "Nodes" : "Regions", places));
  if ($("selection").value !== chosen) $("selection").value = chosen;
  const linked = peers[places.findIndex((place) => place.name === chosen)];
  fill("detail", linked ? `${chosen} is linked with ${some(linked, 64) || "nobody"}.` : []);
}

export function showAgents({ agents, total }) {
  const order = ["waiting", "working", "starting", "idle", "asleep"];
  const rank = (agent) => 2 * order.indexOf(agent.state) + (agent.note ? 0 : 1);
  agents.sort((a, b) => rank(a) - rank(b) || a.address.localeCompare(b.address));
  const row = (a) => [bold(a.address), badge(a.state), a.note || quiet(a.skills.join(", "))];
  const ifEmpty = "No agents to list. `knhk-mesh mcp` connects a coding agent.";
  fill("agents", table(["Agent", "State", "Work or skills"], agents.map(row), ifEmpty));
  fill("agents-count", `${agents.length < total ? `${agents.length} of ` : ""}${number(total)}`);
}

export function showClaims({ claims, held, done, problem }) {
  const rows = claims.map((claim) => [bold(claim.name), badge(claim.state), claim.holder]);
  const ifEmpty = "Nobody holds a claim. `knhk-mesh claim NAME -- COMMAND` takes one.";
  const list = problem && !rows.length ? [] : table(["Claim", "State", "Holder"], rows, ifEmpty);
  fill("claims", problem ? prose(sentence(problem)) : [], list);
  fill("claims-count", problem ? "" : `${number(held)} held, ${number(done)} done`);
}

// Shows messages on topics, and the direct messages from and to `node`.
export function showMessages({ heard, hasSkipped }, node, sent, inbox) {
  const from = (m) => address(m.sender_agent, m.sender_name ?? m.sender.slice(0, 8));
  const to = (m) => address(m.agent, m.to_name ?? m.to.slice(0, 8));
  const all = [
    ...heard.map((m) => [m.at_ms, from(m), `#${content(m.topic)}`, content(m.message)]),
    ...inbox.messages.map((m) => [m.at_ms, from(m), node, content(m.message)]),
    ...sent.map((m) => [m.at_ms, node, to(m), quiet(`direct, ${words(m.state)}`)]),
  ];
  const row = ([at, sender, receiver, text]) =>
    [bold(sender), receiver, [html("time", { class: "quiet" }, clock(at)), text]];
  const rows = all.sort((a, b) => b[0] - a[0]).slice(0, 50).map(row);
  const ifEmpty = "No recent messages. `knhk-mesh pub TOPIC TEXT` sends one.";
  fill("messages", table(["From", "To", "Message"], rows, ifEmpty));
  const unread = [[node, inbox.messages.length + inbox.left], ...Object.entries(inbox.others)];
  const notes = unread.filter(([, n]) => n > 0).map(([who, n]) => `${n} unread for ${who}`);
  fill("messages-count", some(hasSkipped ? ["some were skipped", ...notes] : notes, 3));
}
