// Finds the project of the current folder, and paths in it, as the command line does.

import { execFile } from "node:child_process";
import { realpath } from "node:fs/promises";
import { basename, dirname, join, relative, resolve } from "node:path";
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

export async function inProject(
    paths: readonly string[],
): Promise<[name: string, paths: string[]]> {
    const top = await git("rev-parse", "--show-toplevel");
    const root = await follow(resolve(top ?? "."));
    let place = root;
    if (top) {
        const common = await follow(resolve((await git("rev-parse", "--git-common-dir")) ?? root));
        place = (await git("config", "remote.origin.url")) || common;
    }
    const last = place.replace(/\/*(\.git)?\/*$/, "").replace(/^.*[/:]/s, "");
    const name = last.replace(/^[^A-Za-z0-9]+/, "").replace(/[^A-Za-z0-9._]/gu, "-");
    const inside = [];
    for (const path of paths) {
        const rest = relative(root, await follow(resolve(path)));
        if (/^\.\.(\/|$)/.test(rest)) {
            throw new MeshError("usage", `${path} is not in ${root}`, "name paths of this project");
        }
        inside.push(rest || ".");
    }
    return [name.slice(0, 64).toLowerCase() || "project", inside];
}
