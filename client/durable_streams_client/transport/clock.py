"""The clock for timeouts and deadlines."""

import asyncio


def loop_time() -> float:
    """Return the running event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()
