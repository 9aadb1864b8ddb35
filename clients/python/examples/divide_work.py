"""Three agents divide ten tasks. Each task has one holder at a time, and stays done.

To let more machines help, run this there too, with the name of the job that it prints.
"""

import asyncio
import secrets
import sys

from knhk_mesh import Done, Lost, Taken, connect


async def work(name: str, job: str) -> None:
    async with connect(name, skills=["squares"]) as mesh:
        tasks = list(range(10))
        while tasks:
            number = tasks.pop(0)
            try:
                async with mesh.claim(f"{job}/{number}"):
                    await mesh.set_state("working", f"squares {number}")
                    await asyncio.sleep(1)  # A real agent would ask its model here.
                    await mesh.set(f"{job}/{number}", str(number**2))
                print(f"{mesh.address} did task {number}")
            except Done:
                pass
            except (Taken, Lost):
                # The holder may fail, so the task stays on the list until it is done.
                tasks.append(number)
                await asyncio.sleep(0.1)
            await mesh.set_state("idle")


async def main(job: str) -> None:
    print(f"the job is {job}")
    async with connect(start=True) as mesh:
        await asyncio.gather(*(work(name, job) for name in ["ann", "ben", "cy"]))
        results = {}
        # The results of other machines may still be on their way.
        async with mesh.watch(f"{job}/", existing=True) as changes:
            async for item in changes:
                results[item.key] = int(str(item.value))
                if len(results) == 10:
                    break
        print(f"the sum of the squares is {sum(results.values())}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else f"squares-{secrets.token_hex(3)}"))
