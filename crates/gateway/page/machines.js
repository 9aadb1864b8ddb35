// The members of the mesh: how each is reached, what it may do, and what it stores.

import { freezeButton } from "./actions.js";
import { encode, useGet, useStatus } from "./api.js";
import { meter } from "./charts.js";
import { html } from "./dom.js";
import { count, duration, number, pathOf, sentence, size, some, words } from "./format.js";
import { href, replaceQuery } from "./route.js";
import {
    actions,
    badge,
    card,
    facts,
    heading,
    link,
    loaded,
    mono,
    prose,
    quiet,
    searchBox,
    table,
} from "./widgets.js";

const MAX_ROWS = 100;
const IN_BYTES = ["outbox", "inbox", "files", "disk", "tasks", "finished_tasks"];

export const useUsage = (node) =>
    useGet(`usage/${encode(node)}`, {}, { every: 5000, mayBeSlow: true });

function useMachines() {
    const [status, peers] = [useStatus(), useGet("nodes", {}, { every: 3000 })];
    if (!status.data || !peers.data) return { error: status.error ?? peers.error };
    const { name, node, region, zone, release, admin, rights, reach, others, copies } = status.data;
    const addresses = [...reach.addresses, ...reach.seen_at];
    const own = {
        name,
        node,
        region,
        zone,
        release,
        admin,
        rights,
        addresses,
        state: "here",
        isOwn: true,
    };
    // The two answers are of different moments, so the state and its time come from the same one.
    const presence = new Map(
        others.map(({ name, state, asleep_s }) => [name, { state, asleep_s }]),
    );
    const all = peers.data
        .sort((a, b) => a.name.localeCompare(b.name))
        .map((peer) => ({
            ...peer,
            addresses: [peer.address].filter(Boolean),
            ...presence.get(peer.name),
        }));
    const copiesOf = (machine) =>
        copies.flatMap((of) => {
            const scope = of.region ?? "mesh";
            if (of.current.includes(machine.name)) return scope;
            return of.behind.includes(machine.name) ? `${scope} (behind)` : [];
        });
    return { data: [own, ...all].map((machine) => ({ ...machine, copies: copiesOf(machine) })) };
}

const stateOf = ({ frozen, state }) =>
    frozen ? badge("frozen") : badge(state, state === "asleep" ? "offline" : state);

function lastContact({ state, asleep_s }) {
    if (state === "here") return "now";
    if (asleep_s == null) return "unknown";
    return `${duration(Math.max(1, asleep_s) * 1000)} ago`;
}

const describe = (machine) => ({
    Address: mono(some(machine.addresses, 4)),
    Path: machine.isOwn
        ? "this machine"
        : [
              pathOf(machine) || "no link",
              machine.path && machine.rtt_ms
                  ? quiet(` ${duration(Math.max(1, machine.rtt_ms))}`)
                  : null,
          ],
    Rights: machine.admin
        ? "admin"
        : machine.rights
          ? machine.rights.join(", ") || "read only"
          : "all",
    Release: machine.release ?? "unknown",
    "Last contact": lastContact(machine),
    "Copy of tasks": machine.copies.join(", ") || "none",
});

export function machinesView({ query: { text = "" } }) {
    const [machines, upgrade] = [useMachines(), useStatus().data?.upgrade];
    const list = (all) => {
        const found = all.filter((machine) =>
            machine.name.toLowerCase().includes(text.toLowerCase()),
        );
        const hasZones = all.some((machine) => machine.zone);
        const cells = (machine) => ({
            ...(hasZones && { Zone: `${machine.region}/${machine.zone ?? "-"}` }),
            ...describe(machine),
        });
        const row = (machine) => [
            link(href(["machines", machine.node]), machine.name),
            stateOf(machine),
            ...Object.values(cells(machine)),
        ];
        const titles = ["Machine", "State", ...Object.keys(cells(all[0]))];
        return [
            table(titles, found.slice(0, MAX_ROWS).map(row), "No machine has such a name."),
            found.length > MAX_ROWS &&
                prose(`The first ${MAX_ROWS} of ${number(found.length)}.`, "footer"),
            all.length === 1 && prose("`knhk-mesh invite` lets another machine join.", "footer"),
        ];
    };
    return [
        heading([], "Machines"),
        upgrade && prose(sentence(upgrade), "warning"),
        card(
            "machines",
            "Members",
            [
                machines.data && quiet(count(machines.data.length, "machine")),
                searchBox("search", "Search by name", text, (typed) =>
                    replaceQuery({ text: typed }),
                ),
            ],
            loaded(machines, list),
        ),
    ];
}

function quotaTable({ quotas }) {
    const row = ({ name, used, limit }) => {
        const amount = IN_BYTES.includes(name.replace(/^region_/, "")) ? size : number;
        return [
            html("span", {}, words(name)),
            `${amount(used)} of ${amount(limit)}`,
            meter(Math.min(1, used / limit || 0)),
        ];
    };
    const ifNone = "This machine does not answer, or its release does not tell its quotas.";
    return table(["Quota", "Used", "Share"], (quotas ?? []).map(row), ifNone);
}

export function machineView({ parts: [, id] }) {
    const machines = useMachines();
    const machine = machines.data?.find(({ node, name }) => node === id || name === id);
    const parents = [link(href(["machines"]), "Machines")];
    if (!machine) {
        return [
            heading(parents, id),
            loaded(machines, () => prose("No member has this id.", "empty")),
        ];
    }
    return [
        heading(
            parents,
            machine.name,
            stateOf(machine),
            actions(!machine.isOwn && freezeButton(machine)),
        ),
        html(
            "section",
            { id: "about", class: "card content", "aria-label": "About" },
            facts({
                ...describe(machine),
                Region: machine.region,
                ...(machine.zone && { Zone: machine.zone }),
                Id: mono(machine.node),
            }),
        ),
        card(
            "quotas",
            "Quotas",
            null,
            machine.state === "here" ? loaded(useUsage(machine.node), quotaTable) : quotaTable({}),
        ),
    ];
}
