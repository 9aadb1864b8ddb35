// Finds the node of this machine as the command line does (docs/reference/cli.md), and starts it.

import { spawn } from "node:child_process";
import { once } from "node:events";
import * as fs from "node:fs";
import { homedir } from "node:os";
import { basename, dirname, isAbsolute, join, resolve } from "node:path";
import { text } from "node:stream/consumers";
import { dialSocket } from "./address.js";
import { errno, MeshError, parseError } from "./errors.js";
import { sleep } from "./time.js";

const SOCKET = "control.sock";

const variable = (name: string): string | undefined => process.env[name] || undefined;
const uid = (): number | undefined => process.getuid?.();

/** Returns the socket of the node. */
export async function findNode(dataDir: string | undefined, start: boolean): Promise<string> {
    const named = variable("KNHK_MESH_CONTROL_SOCKET");
    dataDir ||= variable("KNHK_MESH_DATA_DIR");
    let folder = resolve(dataDir ?? defaultDataDir());
    let path = named ? resolve(named) : join(folder, SOCKET);
    if (await listens(path)) return path;

    if (!named && !dataDir) {
        // No other node stands in for the user's own, because it may be in another mesh.
        const own = ownFolders(folder);
        if (own.length === 0 || (await running(own.map((it) => join(it, SOCKET)))).length > 0) {
            const only = await onlyNode(start);
            if (only) return only;
        }
        folder = own[0] ?? folder;
        path = join(folder, SOCKET);
    }

    const service = howToStartService(folder);
    // Its supervisor may be restarting it.
    if (service && start && (await comesUp(path))) return path;
    if (service || !start) {
        const help = "start one with `knhk-mesh up` or `knhk-mesh join`, or pass `start: true`";
        throw new MeshError("unreachable", `no node listens at ${path}`, service ?? help);
    }
    await startNode(folder, path);
    return path;
}

/** The data folder that has this socket, unless a command uses that one by default. */
export function unusualDataDir(socket: string | undefined): string | undefined {
    if (socket === undefined || basename(socket) !== SOCKET) return undefined;
    return follow(defaultDataDir())[0] === follow(dirname(socket))[0] ? undefined : dirname(socket);
}

function defaultDataDir(): string {
    const shared = variable("XDG_DATA_HOME") ?? "";
    return join(isAbsolute(shared) ? shared : join(homedir(), ".local/share"), "knhk-mesh");
}

async function listens(path: string): Promise<boolean> {
    const probe = dialSocket(path);
    try {
        await once(probe, "connect");
        return true;
    } catch (error) {
        // The first request reports all other errors.
        return !["ENOENT", "ECONNREFUSED"].includes(errno(error));
    } finally {
        probe.destroy();
    }
}

async function onlyNode(start: boolean): Promise<string | undefined> {
    const runtime = variable("XDG_RUNTIME_DIR");
    const temporary = join(variable("TMPDIR") ?? "/tmp", `knhk-mesh-${uid()}`);
    let found = await listedIn(runtime ? join(runtime, "knhk-mesh") : temporary);
    if (found.length === 0) {
        // Another runtime folder keeps nodes apart, unless the alternative is to found a mesh.
        const folders = known().filter((it) => start || !runtime || serviceMark(it).unit);
        found = await running(folders.map((it) => join(it, SOCKET)));
    }
    if (found.length === 0 && !runtime) found = await listedIn(`/run/user/${uid()}/knhk-mesh`);
    if (found.length > 1) {
        const summary = `${found.length} nodes run on this machine: ${found.join(", ")}`;
        const help = "select one with `dataDir` or KNHK_MESH_CONTROL_SOCKET";
        throw new MeshError("ambiguous", summary, help);
    }
    return found[0];
}

/** The target of a link in a list, which is empty if there is none. */
function follow(link: string): string[] {
    try {
        return [fs.realpathSync(link)];
    } catch {
        return [];
    }
}

async function running(sockets: string[]): Promise<string[]> {
    const paths = [...new Set(sockets.flatMap(follow))].sort();
    const answers = await Promise.all(paths.map(listens));
    return paths.filter((_, at) => answers[at]);
}

function isPrivate(folder: string): boolean {
    const found = fs.lstatSync(folder);
    return found.isDirectory() && found.uid === uid() && !(found.mode & 0o077);
}

async function listedIn(folder: string): Promise<string[]> {
    if (!fs.existsSync(folder)) return [];
    // Otherwise another user could pose as the node.
    if (!isPrivate(folder)) {
        const summary = `${folder} is not a private folder of this user`;
        throw new MeshError("control_socket", summary, "select the node with `dataDir`");
    }
    const names = fs.readdirSync(folder).filter((name) => name.endsWith(".sock"));
    return running(names.map((name) => join(folder, name)));
}

/** The data folders in which nodes of this user have run, whatever their environment was. */
function known(only?: string): string[] {
    const links = join(homedir(), ".local/state/knhk-mesh");
    if (!fs.existsSync(links) || !isPrivate(links)) return [];
    const folders = (only ? [only] : fs.readdirSync(links)).flatMap((it) =>
        follow(join(links, it)),
    );
    return [...new Set(folders)].filter((it) => fs.statSync(it).uid === uid()).sort();
}

const hasNode = (folder: string): boolean => fs.existsSync(join(folder, "state.redb"));

/**
 * The folders of the user's own node, whether it runs or not: the `usual` one, or else those of
 * services and of a default folder that this process does not see.
 */
function ownFolders(usual: string): string[] {
    if (hasNode(usual)) return [usual];
    const hidden = variable("XDG_DATA_HOME") ? [] : known("default");
    return known().filter((it) => (hidden.includes(it) || serviceMark(it).unit) && hasNode(it));
}

/** What `run` or `service install` has noted in the folder. */
function serviceMark(folder: string): { unit?: unknown; start?: string } {
    try {
        return { ...(JSON.parse(fs.readFileSync(join(folder, "service.json"), "utf8")) as object) };
    } catch {
        return {};
    }
}

/** Returns undefined if `knhk-mesh up` knows the options of the node, or if there is no node. */
function howToStartService(folder: string): string | undefined {
    const { start } = serviceMark(folder);
    if (start) return `it is a service: start it with \`${start}\``;
    const lacksOptions = hasNode(folder) && !fs.existsSync(join(folder, "node.yaml"));
    if (lacksOptions || fs.existsSync(join(folder, "service.json"))) {
        return "start it with the command and the options that it had, such as `knhk-mesh run`";
    }
}

async function comesUp(path: string): Promise<boolean> {
    for (let tries = 0; tries < 20; tries++) {
        if (await listens(path)) return true;
        await sleep(100);
    }
    return false;
}

async function startNode(folder: string, path: string): Promise<void> {
    const words = ["up", "--detach", "-o", "json", "--data-dir", folder];
    const child = spawn("knhk-mesh", words, {
        detached: true,
        stdio: ["ignore", "ignore", "pipe"],
    });
    const [errors] = await Promise.all([text(child.stderr), once(child, "exit")]).catch(
        (error: Error) => {
            const summary = `the command knhk-mesh cannot be run: ${error.message}`;
            throw new MeshError("unreachable", summary, "install it in a folder of PATH");
        },
    );
    // Another program may be starting the same node.
    if (child.exitCode !== 0 && !(await comesUp(path))) {
        throw parseError(errors.trim().split("\n").at(-1) ?? "");
    }
}
