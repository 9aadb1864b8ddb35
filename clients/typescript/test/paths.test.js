// The paths of reservations, which have to be those of the command line.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fails, inHome, nothing, scenario, sleep } from "./fixtures.js";
import { inOtherProjects, inProject } from "../dist/paths.js";

test("a file has one path in all worktrees and clones", async (t) => {
    const [before, top] = [process.cwd(), mkdtempSync(join(tmpdir(), "paths-"))];
    t.after(() => {
        process.chdir(before);
        rmSync(top, { recursive: true });
    });
    for (const line of [
        "init -q shop",
        "-C shop -c user.name=a -c user.email=a@b commit -q --allow-empty -m begin",
        "-C shop worktree add -q .claude/worktrees/fix",
        "-C shop worktree add -q ../beside",
        "-C shop clone -q . ../clone",
        "init -q shop/vendor/shop",
        "init -q other",
    ])
        execFileSync("git", line.split(" "), { cwd: top });
    const checkouts = ["shop/.claude/worktrees/fix", "beside", "clone", "shop"];
    const files = checkouts.map((it) => join(top, it, "src/new.rs"));
    for (const checkout of checkouts) {
        process.chdir(join(top, checkout));
        assert.deepEqual(await inProject(files), ["shop", Array(4).fill("src/new.rs")]);
        assert.deepEqual(await inOtherProjects(files), []);
        await assert.rejects(inProject([join(top, "other/a")]), { code: "usage" });
    }
    assert.deepEqual(await inProject(["vendor/shop/a", "."]), ["shop", ["vendor/shop/a", "."]]);
    await assert.rejects(inProject([""]), { code: "usage" });
});

test("a clone is the same project whatever its remote is called", async (t) => {
    const [before, top] = [process.cwd(), mkdtempSync(join(tmpdir(), "paths-"))];
    t.after(() => {
        process.chdir(before);
        rmSync(top, { recursive: true });
    });
    for (const line of [
        "init -q shop",
        "clone -q --origin upstream shop mine",
        "clone -q mine of-mine",
    ])
        execFileSync("git", line.split(" "), { cwd: top, stdio: "ignore" });

    for (const clone of ["mine", "of-mine"])
        assert.deepEqual(await inProject([join(top, clone, "a")], join(top, clone)), [
            "shop",
            ["a"],
        ]);
});

scenario(
    "a reservation counts in each repository that has the file",
    1,
    async ({ t, ada, mesh }) => {
        inHome(t, ada);
        for (const folder of ["work/shop", "work/shop/vendor/lib"])
            execFileSync("git", ["init", "-q", folder]);
        function reserve(folder, path, work = nothing, options = {}) {
            process.chdir(join(ada.home, folder));
            return mesh.reserve(path, work, options);
        }
        const ways = [
            ["work/shop/vendor/lib", "a"],
            ["work/shop", "vendor/lib/a"],
            ["work", "shop/vendor/lib/a"],
            ["work", "*"],
        ];

        for (const holder of ways) {
            await reserve(...holder, async () => {
                const held = (await mesh.claims()).map((it) => it.name);
                for (const way of ways) await fails(reserve(...way), "taken");
                // A refused reservation keeps no part.
                assert.deepEqual(
                    (await mesh.claims()).map((it) => it.name),
                    held,
                );
            });
            assert.deepEqual(await mesh.claims(), []);
        }

        async function outlastTheLease() {
            await sleep(7000);
            await fails(
                reserve("work/shop", "vendor/lib/a", nothing, { project: "shop" }),
                "taken",
            );
        }
        await reserve("work/shop/vendor/lib", "a", outlastTheLease, { ttl: "5s" });
    },
);
