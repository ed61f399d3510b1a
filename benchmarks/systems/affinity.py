"""Pinning of processes to cores."""

import contextlib
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError


@contextlib.contextmanager
def dedicated_core(pid: int, other_pids: Sequence[int]) -> Iterator[None]:
    """Give one process a core of its own for the duration of the block.

    The other processes, this process and any child that it starts share the remaining cores.

    Raises:
        LoadError: Only one core is available.
    """
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        raise LoadError("cannot give the server its own core: only one core is available")
    sharing_pids = [*other_pids, os.getpid()]
    try:
        _pin([pid], cores[-1:])
        _pin(sharing_pids, cores[:-1])
        yield
    finally:
        _pin([pid, *sharing_pids], cores)


def _pin(pids: Sequence[int], cores: Collection[int]) -> None:
    """Set the affinity of every thread of the processes. Threads that start later inherit it."""
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cores)
