"""Three workers process the jobs of six queues. Workers are killed at random, but every job is completed.

python examples/pool.py 127.0.0.1:4438
"""

import asyncio
import random
import sys

from durable_streams_client import Client

QUEUES = 6
JOBS = 20
WORKERS = 3
SUBSCRIPTION_ID = "examples-pool"


async def run_worker(target: str) -> None:
    """Run one worker: `python examples/pool.py TARGET work`."""
    async with Client(target) as client, client.subscription(SUBSCRIPTION_ID).worker() as worker:
        async for item in worker:
            for job in item.json():
                await asyncio.sleep(0.01)  # Simulate work.
                await client.stream("examples/pool/results").append(job)


async def main(target: str) -> None:
    async with Client(target) as client:
        queues = [f"examples/pool/queues/{number}" for number in range(QUEUES)]
        results = client.stream("examples/pool/results", content_type="application/json")
        await results.create()
        subscription = client.subscription(SUBSCRIPTION_ID)
        # The workers hold different queues at once. One that sends no heartbeat for one second loses its lease.
        await subscription.create("examples/pool/queues/*", wake_stream="examples/pool/wakes", shared=True, lease_s=1)
        for number, queue in enumerate(queues):
            await client.stream(queue, content_type="application/json").create()
            for job in range(JOBS):
                await client.stream(queue).append(f"{number}.{job}")
        command = [sys.executable, __file__, target, "work"]
        workers = [await asyncio.create_subprocess_exec(*command) for _ in range(WORKERS)]

        async def kill_workers() -> None:
            while True:
                await asyncio.sleep(random.uniform(0.5, 1.5))  # noqa: S311
                victim = random.randrange(WORKERS)  # noqa: S311
                workers[victim].kill()
                await workers[victim].wait()
                workers[victim] = await asyncio.create_subprocess_exec(*command)

        killer = asyncio.create_task(kill_workers())
        done = set[str]()
        async for job in results.consume().iter_json():
            done.add(job)  # Delivery is at least once: the unacknowledged jobs of a killed worker run again.
            if len(done) == QUEUES * JOBS:
                break
        killer.cancel()
        for worker in workers:
            if worker.returncode is None:
                worker.kill()
                await worker.wait()
        print(f"all {len(done)} jobs are done")
        await subscription.delete()
        await client.delete_prefix("examples/pool/")


if __name__ == "__main__":
    program = run_worker if sys.argv[2:] == ["work"] else main
    asyncio.run(program(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"))
