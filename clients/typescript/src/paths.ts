// Finds the project of the current folder, and paths in it, as the command line does.

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { readdir, realpath } from "node:fs/promises";
import { homedir } from "node:os";
import { basename, dirname, isAbsolute, join, normalize, relative, resolve } from "node:path";
import { MeshError } from "./errors.js";

/** How many local clones of clones are followed to their origin. They may form a cycle. */
const MAX_CLONE_DEPTH = 8;
/** How many entries of a folder without git are searched for repositories. */
const MAX_SEARCHED_ENTRIES = 200_000;
/** In how many further projects one reservation counts. Each costs a request for every renewal. */
const MAX_OTHER_PROJECTS = 16;

export interface PathSet {
    project: string;
    paths: string[];
}

const hasGit = (folder: string): boolean => existsSync(join(folder, ".git"));

function git(...words: string[]): Promise<string | undefined> {
    return new Promise((done) => {
        execFile("git", words, (error, output) =>
            done(error ? undefined : output.replace(/\n+$/, "")),
        );
    });
}

/** Follows the links in a path that need not exist. */
async function follow(path: string): Promise<string> {
    return realpath(path).catch(async () => join(await follow(dirname(path)), basename(path)));
}

/** The URL of the remote `origin`, or else of the first remote. */
async function remoteOf(folder: string): Promise<string | undefined> {
    const remotes = ((await git("-C", folder, "remote")) || "origin").split("\n");
    const remote = remotes.includes("origin") ? "origin" : remotes[0];
    return git("-C", folder, "config", `remote.${remote}.url`);
}

/** The URL of a repository's remote, or else the path of its `.git`. Its worktrees share it. */
async function locationOf(folder: string): Promise<string | undefined> {
    let url = await remoteOf(folder);
    if (!url) {
        const common = await git("-C", folder, "rev-parse", "--git-common-dir");
        return common && follow(resolve(folder, common));
    }

    // The clone of a local clone has that one's folder as its origin, which may have any name.
    for (let depth = 0; depth < MAX_CLONE_DEPTH && isAbsolute(url) && hasGit(url); depth++) {
        const further = await remoteOf(url);
        if (!further) break;
        url = further;
    }
    return url;
}

function nameIn(location: string): string {
    // `git clone . DIR` leaves the dot in the origin.
    const whole = normalize(location);
    const last = whole.replace(/\/*(\.git)?\/*$/, "").replace(/^.*[/:]/s, "");
    const name = last.replace(/^[^A-Za-z0-9]+/, "").replace(/[^A-Za-z0-9._]/gu, "-");
    return name.slice(0, 64).toLowerCase() || "project";
}

/** Returns the name of the project, and each path relative to its own worktree or clone. */
export async function inProject(
    paths: readonly string[],
    here = ".",
): Promise<[name: string, paths: string[]]> {
    // As a path, that would be the whole project.
    if (paths.includes(""))
        throw new MeshError("usage", "a path is empty", 'pass "." for all files');

    const top = await git("-C", here, "rev-parse", "--show-toplevel");
    const root = await follow(resolve(top ?? here));
    const location = (top && (await locationOf(root))) || root;
    const name = nameIn(location);
    const isCheckout = async (folder: string): Promise<boolean> => {
        const other = top && hasGit(folder) && (await locationOf(folder));
        if (!other) return false;
        // A submodule is part of the project, even if their repositories have the same name.
        return folder.startsWith(`${root}/`) ? other === location : nameIn(other) === name;
    };
    const inside = [];
    for (const path of paths) {
        const whole = await follow(resolve(path));
        let folder = whole;
        while (folder !== root && !(await isCheckout(folder))) {
            if (folder === dirname(folder)) {
                const help = "name paths of this project";
                throw new MeshError("usage", `${path} is not in ${root}`, help);
            }
            folder = dirname(folder);
        }
        inside.push(relative(folder, whole) || ".");
    }
    return [name, inside];
}

/** The roots of the repositories around `path`. One with the user's dotfiles does not count. */
function repositoriesOf(path: string, home: string): string[] {
    const roots = [];
    for (let folder = path; folder !== dirname(folder); folder = dirname(folder)) {
        if (hasGit(folder) && !`${home}/`.startsWith(`${folder}/`)) roots.push(folder);
    }
    return roots;
}

/** The roots of the outermost repositories below `folder`. Symbolic links are not followed. */
async function repositoriesBelow(folder: string): Promise<string[]> {
    const [roots, unvisited]: [string[], string[]] = [[], [folder]];
    let searched = 0;
    for (let next; (next = unvisited.pop()) !== undefined;) {
        const entries = await readdir(next, { withFileTypes: true }).catch(() => []);
        searched += entries.length;
        if (searched > MAX_SEARCHED_ENTRIES) {
            const summary = `${folder} is too large to search it for repositories`;
            throw new MeshError("usage", summary, "name smaller folders, or files");
        }

        for (const entry of entries.filter((it) => it.isDirectory())) {
            const path = join(next, entry.name);
            (hasGit(path) ? roots : unvisited).push(path);
        }
    }
    return roots;
}

/**
 * The same files in the other projects that contain them: each repository around them, and, without
 * git, each one inside them. An agent that starts there reserves them in that project.
 */
export async function inOtherProjects(paths: readonly string[]): Promise<PathSet[]> {
    const [name, own] = await inProject(paths);
    const home = await follow(homedir());

    const found = new Map<string, Set<string>>();
    function add(project: string, path: string): void {
        found.set(project, (found.get(project) ?? new Set<string>()).add(path));
    }

    // All paths of a repository are converted together, because that starts git.
    const around = new Map<string, Map<string, string | undefined>>();
    for (const [at, path] of paths.entries()) {
        const whole = await follow(resolve(path));
        const roots = repositoriesOf(whole, home);
        for (const root of roots)
            around.set(
                root,
                (around.get(root) ?? new Map<string, string | undefined>()).set(whole, own[at]),
            );
        if (roots.length > 0) continue;

        // A pattern stands for its folder.
        const pattern = /(^|\/)[^/]*[*?{].*/s.exec(own[at] ?? "")?.[0] ?? "";
        for (const root of await repositoriesBelow(whole.slice(0, whole.length - pattern.length)))
            add((await inProject([], root))[0], ".");
    }

    for (const [root, ownPaths] of around) {
        const [project, inside] = await inProject([...ownPaths.keys()], root);
        const inOwn = [...ownPaths.values()];
        for (const [at, path] of inside.entries()) {
            // In a worktree or clone of this project, it is the same path.
            if (project !== name || path !== inOwn[at]) add(project, path);
        }
    }

    if (found.size > MAX_OTHER_PROJECTS) {
        const summary = `the paths span more than ${MAX_OTHER_PROJECTS} repositories`;
        throw new MeshError("usage", summary, "name the paths of fewer ones");
    }
    const sets = Array.from(found, ([project, inside]) => ({ project, paths: [...inside] }));
    return sets.sort((a, b) => (a.project < b.project ? -1 : 1));
}
