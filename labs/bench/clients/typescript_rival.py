"""The Python worker of typescript.py, which describes its input and output."""

import asyncio
import sys
import time
from contextlib import suppress

import knhk_mesh


async def _work(mesh: knhk_mesh.Mesh) -> None:
    with suppress(knhk_mesh.Empty):
        while True:
            async with mesh.take("python", wait=0) as task:
                task.result = "ok"


async def main() -> None:
    async with knhk_mesh.connect("python", data_dir=sys.argv[1]) as mesh:
        while line := await asyncio.to_thread(sys.stdin.readline):
            began, cpu = time.perf_counter(), time.process_time()
            await asyncio.gather(*(_work(mesh) for _ in range(int(line))))
            print(time.perf_counter() - began, time.process_time() - cpu, flush=True)


if __name__ == "__main__":
    asyncio.run(main())
