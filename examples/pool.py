"""Three workers process the jobs of six queues. Workers are killed at random, but every job is completed.

python examples/pool.py 127.0.0.1:4438
"""

import asyncio
import random
import sys

from durable_streams_client import Client

QUEUES, JOBS, WORKERS = 6, 20, 3
WAKES = "examples/pool/wakes"


async def work(target: str) -> None:
    """Run one worker: `python examples/pool.py TARGET work`."""
    async with Client(target) as client, client.worker(WAKES) as worker:
        async for each in worker:
            for job in each.json():
                await asyncio.sleep(0.01)  # Simulate work.
                await client.stream("examples/pool/results").append(job)


async def main(target: str) -> None:
    async with Client(target) as client:
        queues = [f"examples/pool/queues/{number}" for number in range(QUEUES)]
        results = client.stream("examples/pool/results", content_type="application/json")
        await results.create()
        for number, queue in enumerate(queues):
            # A worker that sends no heartbeat for one second loses its lease.
            await client.subscription(f"examples-pool-{number}").create(queue, wake_stream=WAKES, lease_s=1)
            await client.stream(queue, content_type="application/json").create()
            for job in range(JOBS):
                await client.stream(queue).append(f"{number}.{job}")
        command = [sys.executable, __file__, target, "work"]
        workers = [await asyncio.create_subprocess_exec(*command) for _ in range(WORKERS)]

        async def kill() -> None:
            while True:
                await asyncio.sleep(random.uniform(0.5, 1.5))  # noqa: S311
                unlucky = random.randrange(WORKERS)  # noqa: S311
                workers[unlucky].kill()
                await workers[unlucky].wait()
                workers[unlucky] = await asyncio.create_subprocess_exec(*command)

        killing = asyncio.create_task(kill())
        done = set[str]()
        async for job in results.follow().iter_json():
            done.add(job)  # Delivery is at least once: the unacknowledged jobs of a killed worker run again.
            if len(done) == QUEUES * JOBS:
                break
        killing.cancel()
        for worker in workers:
            if worker.returncode is None:
                worker.kill()
                await worker.wait()
        print(f"all {len(done)} jobs are done")
        for number, queue in enumerate(queues):
            await client.subscription(f"examples-pool-{number}").delete()
            await client.stream(queue).delete()
        await results.delete()
        await client.stream(WAKES).delete()


if __name__ == "__main__":
    program = work if sys.argv[2:] == ["work"] else main
    asyncio.run(program(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"))
