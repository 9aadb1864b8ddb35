// Finds a node, and connects to it.

import { makeAddress } from "./address.js";
import { Client } from "./client.js";
import { requireList } from "./data.js";
import { findNode, unusualDataDir } from "./discovery.js";
import { emitWarning } from "./exit.js";
import { Mesh } from "./mesh.js";
import { requireOptions } from "./options.js";
import { Session } from "./session.js";
import { abortable, ms, type Abortable, type Duration } from "./time.js";

/** Every agent token begins with this. */
const AGENT_TOKEN_PREFIX = "knhka1";

export interface ConnectOptions extends Abortable {
    /** The name to attach. Without one, the program acts in the name of the node. */
    agent?: string;
    skills?: readonly string[];
    /** If no node runs, runs `knhk-mesh up`, which founds a mesh the first time. */
    start?: boolean;
    /** Selects one of several nodes of this machine. */
    dataDir?: string;
    /** The address of a node whose socket is out of reach. It needs `token`. */
    url?: string;
    /** With an agent token, the program has the name and the rights of that token. */
    token?: string;
    scope?: "mesh" | "region";
    /**
     * How long calls and streams wait for a node that has stopped. By default that is 30 s, and
     * `work` waits without a limit.
     */
    reconnect?: Duration;
    /** Gets warnings, instead of `process.emitWarning`. */
    onWarning?: (text: string) => void;
    /** With false, SIGINT, SIGTERM and SIGHUP get no listener, and leases then expire. */
    handleSignals?: boolean;
}

const OPTIONS = [
    ...["agent", "skills", "start", "dataDir", "url", "token", "scope", "reconnect"],
    ...["onWarning", "handleSignals", "signal"],
];

/**
 * Connects to a node, and attaches the agent until `close` or the end of the program. The node is
 * found as the command line finds it, unless `url` and `token` name it.
 */
export function connect(options?: ConnectOptions): Promise<Mesh>;
export function connect(agent: string | undefined, options?: ConnectOptions): Promise<Mesh>;
export async function connect(
    first?: string | ConnectOptions,
    second?: ConnectOptions,
): Promise<Mesh> {
    if (typeof first === "object") requireOptions(first, OPTIONS);
    if (second !== undefined) requireOptions(second, OPTIONS);
    const options =
        typeof first === "object" ? first : { ...second, agent: first ?? second?.agent };
    const { agent, skills = [], url, token, scope = "mesh", signal } = options;
    requireList("skills", skills);
    signal?.throwIfAborted();
    const reconnect = ms(options.reconnect ?? 30_000);
    const warn = options.onWarning ?? emitWarning;
    const found = url ? undefined : findNode(options.dataDir, options.start ?? false);
    const address = makeAddress(found && (await abortable(found, signal)), url || undefined, token);
    address.dataDir = unusualDataDir(address.socket);
    const workersWait = options.reconnect === undefined;
    const client = new Client({ address, reconnect, workersWait, query: { agent, scope } }, warn);
    const session = new Session(client, agent, skills, options.handleSignals ?? true);
    const mesh = new Mesh(session);
    try {
        await abortable(client.connect(), signal);
        const isAgentToken = token?.trim().startsWith(AGENT_TOKEN_PREFIX);
        const own = isAgentToken ? (await mesh.rights({ signal })).token : null;
        session.agent = own?.agent ?? agent;

        const nodeName = async (): Promise<string> => (await mesh.status({ signal })).name;
        // A token without rights can only look.
        if (own?.rights.length === 0) mesh.address = `${own.agent}@${await nodeName()}`;
        else if (session.agent === undefined) mesh.address = await nodeName();
        else await mesh.setState("idle", "", { signal });
    } catch (error) {
        await mesh.close();
        throw error;
    }
    return mesh;
}
