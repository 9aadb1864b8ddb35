"""The example in clients/typescript compiles against the node's OpenAPI document, and runs."""

import os
import shutil
import subprocess

import httpx
from conftest import PATIENCE, ROOT

EXAMPLE = ROOT / "clients/typescript"


def test_the_example_runs_with_a_generated_client_and_prints_what_its_page_says(ada):
    folder = shutil.copytree(EXAMPLE, ada.home / "example")
    modules = ROOT / "target/typescript/node_modules"
    assert modules.is_dir(), "run `make clients-typescript` first"
    (folder / "node_modules").symlink_to(modules)
    page = ada.json("page")
    document = httpx.get(
        f"http://{page['address']}/v1/openapi.json",
        headers={"Authorization": f"Bearer {page['token']}"},
        trust_env=False,
    )
    (folder / "openapi.json").write_bytes(document.raise_for_status().content)
    env = os.environ | {"MESH_ADDRESS": page["address"], "MESH_TOKEN": page["token"]}
    for script in ["generate", "start"]:
        done = subprocess.run(
            ["npm", "run", "--silent", script],
            cwd=folder,
            env=env,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        assert done.returncode == 0, done.stdout + done.stderr
    shown = (EXAMPLE / "README.md").read_text().split("npm start\n")[1].split("```")[0]
    assert done.stdout == shown
