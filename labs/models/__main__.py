"""Runs the two jobs of docs/MODELS.md as they stand there, on three nodes on loopback.

embeddings  A real model, with one bad input and one killed worker. It downloads the model.
api         1,000 calls of the `openai` client to a mock with a rate limit and an outage.
"""

import argparse
import json
import os
import random
import re
import runpy
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from labs.bench.clients.servers import TIMEOUT, LoopbackNode, await_voters
from labs.harness.waiting import require

from .api import OUTAGE_SECONDS, RATE, Api

ROOT = Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "docs/MODELS.md").read_text()
TEXTS, BAD_TEXT, PROMPTS = 2_000, 700, 1_000


class Lab:
    def __init__(self, stack: ExitStack, binary: str, folder: Path) -> None:
        self.folder, self._stack = folder, stack
        self.env = os.environ | {"PYTHONPATH": str(ROOT / "clients/python/src")}
        for code, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", GUIDE, re.S):
            (folder / name).write_text(code)
        self.nodes = [LoopbackNode(stack, binary, folder / f"n{n}") for n in range(3)]
        invitation = self.nodes[0].start("up", *self.nodes[0].options)["invitation"]
        for node in self.nodes[1:]:
            node.start("join", invitation, *node.options)
        await_voters(self.nodes[0], 3)

    def start(self, arguments: str, node: LoopbackNode) -> subprocess.Popen[str]:
        env = self.env | {"KNHK_MESH_DATA_DIR": str(node.folder)}
        line = [sys.executable, "-B", *arguments.split()]
        process = subprocess.Popen(
            line, env=env, cwd=self.folder, stdout=subprocess.PIPE, text=True
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start_workers(self, queue: str) -> list[subprocess.Popen[str]]:
        def count() -> int:
            return len(json.loads(self.nodes[0].run("task", "workers", "-o", "json").stdout))

        (arguments,) = re.findall(rf"^python (-m knhk_mesh work {queue} .*)$", GUIDE, re.M)
        workers = [self.start(arguments, node) for node in self.nodes]
        require("the workers wait", lambda: count() == len(workers), TIMEOUT)
        return workers


def embeddings(lab: Lab) -> dict[str, object]:
    embed = runpy.run_path(str(lab.folder / "model.py"))["embed"]
    words, choose = GUIDE.split(), random.Random(1)
    texts = [" ".join(choose.choices(words, k=choose.randint(3, 30))) for _ in range(TEXTS)]
    texts[BAD_TEXT] = ""
    (lab.folder / "texts.txt").write_text("\n".join(texts))
    workers, began = lab.start_workers("embed"), time.monotonic()
    vectors = []
    for line in lab.start("embed.py", lab.nodes[0]).stdout or ():
        vectors.append(json.loads(line))
        if len(vectors) == TEXTS // 10:
            workers[1].kill()
    seconds = time.monotonic() - began
    pairs = zip(texts, vectors, strict=True)
    difference = max(float(abs(embed([text])[0] - vector).max()) for text, vector in pairs if text)
    alive = [it.poll() is None for it in workers]
    is_right = difference < 1e-5 and vectors[BAD_TEXT] is None and alive == [True, False, True]
    return {"seconds": round(seconds, 1), "largest_difference": difference, "is_right": is_right}


def api(lab: Lab) -> dict[str, object]:
    prompts = [f"prompt {number}" for number in range(PROMPTS)]
    (lab.folder / "prompts.txt").write_text("\n".join(prompts))
    (throttle,) = re.findall(r"^knhk-mesh (task throttle .*)$", GUIDE, re.M)
    lab.nodes[0].run(*throttle.split())
    with Api() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/v1"
        lab.env |= {"OPENAI_BASE_URL": url, "OPENAI_API_KEY": "none", "NO_PROXY": "127.0.0.1"}
        lab.start_workers("ask")
        answers = lab.start("ask.py", lab.nodes[0]).communicate()[0].splitlines()
        server.shutdown()
    calls = len(server.accepted)
    used = calls / RATE / (server.accepted[-1] - server.accepted[0] - OUTAGE_SECONDS)
    return {
        "calls": calls,
        "refused": server.refused,
        "refused_in_outage": server.refused_in_outage,
        "share_of_rate": round(used, 3),
        "is_right": answers == prompts and server.refused <= calls / 100 and used >= 0.9,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", help="knhk-mesh")
    parser.add_argument("--only", choices=["embeddings", "api"])
    args = parser.parse_args()
    for job in embeddings, api:
        if args.only in (None, job.__name__):
            with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
                figures = job(Lab(stack, args.binary, Path(name)))
            print(json.dumps({"job": job.__name__, **figures}), flush=True)
            if not figures["is_right"]:
                raise SystemExit(1)


if __name__ == "__main__":
    main()
