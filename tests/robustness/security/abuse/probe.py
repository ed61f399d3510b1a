"""The ``durable-streams`` command with a probe. Usage: python -m tests.robustness.security.abuse.probe PORT ARGUMENT...

The probe answers each line that it receives on PORT with a ``Sample``. Resident memory cannot reveal the leak of one
endpoint, because the process first reuses the memory that earlier requests have freed. The probe therefore asks the
allocators how much is in use. It never runs the garbage collector, on which no release may depend.
"""

import asyncio
import ctypes
import gc
import sys
import time
from collections import Counter
from typing import Any

import msgspec

from durable_streams_client.cli.main import main as run_command
from durable_streams_cluster.cli import process
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.storage.rocksdb.store import RocksKv

PYTHON_BLOCK_BYTES = 100
"""The typical size of a small Python object. Python does not allocate these with ``malloc``."""


class Sample(msgspec.Struct):
    """The state of a server process.

    Attributes:
        heap_bytes: The allocated memory, except for RocksDB's memtables and block cache.
        cpu_s: The CPU time of all threads, except for the time that samples took.
        tasks: The number of asyncio tasks, by the name of their coroutine.
        limits_used: The values of the metric ``limit_used`` that are not zero.
    """

    heap_bytes: int
    cpu_s: float
    tasks: dict[str, int]
    limits_used: dict[str, float]


class _MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


class _Probe:
    def __init__(self) -> None:
        self._mallinfo = ctypes.CDLL(None).mallinfo2
        self._mallinfo.restype = _MallocInfo
        self._registries: list[LimitRegistry] = []
        self._stores: list[RocksKv] = []
        self._own_cpu_s = 0.0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        gc.unfreeze()  # Frozen objects are not listed.
        self._registries = [each for each in gc.get_objects() if type(each) is LimitRegistry]
        self._stores = [each for each in gc.get_objects() if type(each) is RocksKv]
        gc.freeze()
        while await reader.readline():
            started_s = time.thread_time()
            writer.write(msgspec.json.encode(self._sample()) + b"\n")
            self._own_cpu_s += time.thread_time() - started_s
        writer.close()

    def _sample(self) -> Sample:
        cpu_s = time.process_time() - self._own_cpu_s
        malloc = self._mallinfo()
        heap_bytes = malloc.uordblks + malloc.hblkhd + PYTHON_BLOCK_BYTES * sys.getallocatedblocks()
        for store in self._stores:
            families = store._disk_guard._all_families
            heap_bytes -= sum(family.property_int_value("rocksdb.size-all-mem-tables") or 0 for family in families)
            heap_bytes -= families[0].property_int_value("rocksdb.block-cache-usage") or 0
        tasks = Counter(getattr(task.get_coro(), "__qualname__", None) or "unknown" for task in asyncio.all_tasks())
        limits_used = {
            limit.label: float(usage.used)
            for registry in self._registries
            for limit, usage in registry.measure().items()
            if usage.used
        }
        return Sample(heap_bytes, cpu_s, dict(tasks), limits_used)


def main() -> int:
    port = int(sys.argv.pop(1))
    run_server = process._run

    async def run_with_probe(*arguments: Any) -> None:
        server = await asyncio.start_server(_Probe().serve, "127.0.0.1", port)
        try:
            await run_server(*arguments)
        finally:
            server.close()

    process._run = run_with_probe  # type: ignore[assignment]
    return run_command()


if __name__ == "__main__":
    sys.exit(main())
