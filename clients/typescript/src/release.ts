// The release of this client, and the refusal of a node that runs an older one.

import manifest from "knhk-mesh/package.json" with { type: "json" };
import { MeshError } from "./errors.js";

const RELEASE = manifest.version;
/** The header with which a node names its release. */
export const RELEASE_HEADER = "knhk-mesh-release";

function isOlder(release: string): boolean {
    const [theirs, ours] = [release.match(/\d+/g), RELEASE.match(/\d+/g)];
    for (let at = 0; at < 3; at++) {
        const difference = Number(theirs?.[at] ?? 0) - Number(ours?.[at] ?? 0);
        if (difference !== 0) return difference < 0;
    }
    return false;
}

function shellQuote(word: string): string {
    return /^[\w./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** `release` is null for a node that is too old to tell it. */
export function olderNode(release: string | null, dataDir: string | undefined): MeshError {
    const runs = release === null ? "a release that" : `release ${release}, which`;
    const summary = `the node runs ${runs} is older than this client (${RELEASE})`;
    const flag = dataDir === undefined ? "" : ` --data-dir ${shellQuote(dataDir)}`;
    const help =
        `restart it with the command of release ${RELEASE} or later: \`knhk-mesh down${flag}\`, ` +
        `then \`knhk-mesh up --detach${flag}\`, or restart its service`;
    return new MeshError("older_node", summary, help, { release, needed: RELEASE });
}

/** Accepts this release and later ones. */
export function requireCurrent(release: string | null, dataDir: string | undefined): void {
    if (release === null || isOlder(release)) throw olderNode(release, dataDir);
}
