"""A five-step workflow with long-running steps. A worker is killed after each step, and the next worker continues.

The workflow's state is a stream. Each completed step is one append, which wakes a worker for the next step.

python examples/workflow.py 127.0.0.1:4438
"""

import asyncio
import os
import signal
import sys

from durable_streams_client import Client, Stream
from durable_streams_client.errors import OffsetMismatchError

SUBSCRIPTION_ID = "examples-workflow"
STEPS = ("plan", "research", "draft", "review", "publish")


async def run_worker(target: str, kill_after: str) -> None:
    """Run one worker: `python examples/workflow.py TARGET STEP`. It dies after STEP, before acknowledging it."""
    async with Client(target) as client, client.subscription(SUBSCRIPTION_ID).worker(idle_s=10) as worker:
        async for item in worker:
            state = client.stream(item.path)
            if await run_next_step(state) == kill_after:
                os.kill(os.getpid(), signal.SIGKILL)


async def run_next_step(state: Stream) -> str:
    """Run the next step and return its name. Return "" if none is left or another worker completed it first."""
    page = await state.read()
    done = [event["done"] for event in page.json() if "done" in event]
    if len(done) == len(STEPS):
        return ""
    result = {"done": STEPS[len(done)], "by": os.getpid()}  # Do the real work here, such as calling a model.
    try:
        # Compare-and-append: this fails if another worker has completed the step in the meantime.
        await state.append(result, if_match=page.next_offset, close=len(done) + 1 == len(STEPS))
    except OffsetMismatchError:
        return ""
    return STEPS[len(done)]


async def main(target: str) -> None:
    async with Client(target) as client:
        await client.subscription(SUBSCRIPTION_ID).create("examples/workflows/*", lease_s=1)
        state = client.stream("examples/workflows/1", content_type="application/json")
        await state.create()
        await state.append({"write": "a report"})
        for kill_after in STEPS:
            worker = await asyncio.create_subprocess_exec(sys.executable, __file__, target, kill_after)
            assert await worker.wait() == -signal.SIGKILL
        done = [event async for event in state.consume().iter_json() if "done" in event]
        print(", ".join(event["done"] for event in done), f"by {len({event['by'] for event in done})} workers")
        await client.subscription(SUBSCRIPTION_ID).delete()
        await state.delete()
        await client.stream(f"wakes/{SUBSCRIPTION_ID}").delete()


if __name__ == "__main__":
    cluster_target = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"
    asyncio.run(run_worker(cluster_target, sys.argv[2]) if sys.argv[2:] else main(cluster_target))
