"""The TypeScript package packs on its own, and runs its README outside the checkout."""

import os
import shutil
import subprocess

from conftest import PATIENCE, ROOT

PACKAGE = ROOT / "clients/typescript"
UNKNOWN_VALUES = """
import type { Agent, ClaimInfo, Task } from "knhk-mesh";
export const unknown: Agent["state"] & ClaimInfo["state"] & Task["state"] = "hibernating";
"""


def run(*command, cwd, env=None):
    done = subprocess.run(
        command, cwd=cwd, env=env, capture_output=True, text=True, timeout=2 * PATIENCE
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_packed_client_compiles_and_runs_its_example(ada):
    built = shutil.ignore_patterns("node_modules", "dist")
    copy = shutil.copytree(PACKAGE, ada.home / "copy", ignore=built)
    (copy / "node_modules").symlink_to(PACKAGE / "node_modules")
    archive = copy / run("npm", "pack", "--silent", cwd=copy).strip()
    (project := ada.home / "project").mkdir()
    (project / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--prefer-offline", "--no-audit", archive, cwd=project)
    example = (PACKAGE / "README.md").read_text().split("```js\n")[1].split("```")[0]
    (project / "example.ts").write_text(example)
    (project / "unknown.ts").write_text(UNKNOWN_VALUES)
    options = ["--strict", "--module", "nodenext", "--target", "es2025"]
    run(PACKAGE / "node_modules/.bin/tsc", *options, "example.ts", "unknown.ts", cwd=project)
    printed = run("node", "example.js", cwd=project, env=os.environ | ada.env)
    assert printed == "please look at issue-7\nthe bug was in parser.rs\n"
