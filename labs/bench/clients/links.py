"""Measures a direct link of two builds in turns, so that the load of the machine hits both."""

import argparse
import asyncio
import json
import os
import secrets
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import knhk_mesh

from . import servers

MESSAGES, SIZE = 4_000, 10_000


async def messages_per_second(folder: Path) -> float:
    """The messages are long and do not compress, so that the link has a large part of the work."""
    topic, message = secrets.token_hex(4), [os.urandom(SIZE) for _ in range(MESSAGES // 10)]
    async with (
        knhk_mesh.connect(data_dir=folder / "n0") as sender,
        knhk_mesh.connect(data_dir=folder / "n1") as receiver,
        receiver.subscribe(f"{topic}/end") as ends,
    ):
        began = time.perf_counter()
        for _ in range(10):
            await sender.publish_many(topic, message)
            await sender.publish(f"{topic}/end", "")
            await anext(ends)
        return MESSAGES / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("before", help="a release build of knhk-mesh")
    parser.add_argument("after", help="another one")
    parser.add_argument("--pairs", type=int, default=21, help="the median of so many pairs")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    # Otherwise both builds would be as fast as the rate limit of their peers.
    os.environ["KNHK_MESH_SECURITY__RATE_LIMIT_PER_PEER"] = "1000000"
    pairs = []
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        for binary, folder in zip((args.before, args.after), folders, strict=True):
            stack.enter_context(servers.mesh(binary, folder, 3))
        for number in range(args.pairs):
            print(f"pair {number + 1} of {args.pairs}", file=sys.stderr)
            order = folders if number % 2 else folders[::-1]
            rates = {folder: asyncio.run(messages_per_second(folder)) for folder in order}
            pairs.append([rates[folder] for folder in folders])
    before, after = (statistics.median(rates) for rates in zip(*pairs, strict=True))
    ratio = statistics.median(second / first for first, second in pairs)
    if args.output == "json":
        print(json.dumps({"before": before, "after": after, "ratio": ratio}))
    else:
        print(f"{before:,.0f} and {after:,.0f} messages a second; the median ratio is {ratio:.3f}")


if __name__ == "__main__":
    main()
