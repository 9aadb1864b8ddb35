// Finds the project of the current folder, and paths in it, as the command line does.

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { realpath } from "node:fs/promises";
import { basename, dirname, join, normalize, relative, resolve } from "node:path";
import { MeshError } from "./errors.js";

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

/** The URL of `origin` or of the first remote, or else the path of `.git`. Worktrees share it. */
async function locationOf(folder: string): Promise<string | undefined> {
    const remotes = ((await git("-C", folder, "remote")) || "origin").split("\n");
    const remote = remotes.includes("origin") ? "origin" : remotes[0];
    const url = await git("-C", folder, "config", `remote.${remote}.url`);
    if (url) return url;

    const common = await git("-C", folder, "rev-parse", "--git-common-dir");
    return common && follow(resolve(folder, common));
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
): Promise<[name: string, paths: string[]]> {
    // As a path, that would be the whole project.
    if (paths.includes(""))
        throw new MeshError("usage", "a path is empty", 'pass "." for all files');

    const top = await git("rev-parse", "--show-toplevel");
    const root = await follow(resolve(top ?? "."));
    const location = (top && (await locationOf(root))) || root;
    const name = nameIn(location);
    const isCheckout = async (folder: string): Promise<boolean> => {
        const other = top && existsSync(join(folder, ".git")) && (await locationOf(folder));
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
