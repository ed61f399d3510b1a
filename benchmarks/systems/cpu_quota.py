"""CPU quotas for single processes, through the Linux cgroup controller ``cpu`` (version 1 or 2). They require root."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

_V1_ROOT = Path("/sys/fs/cgroup/cpu")
_V2_ROOT = Path("/sys/fs/cgroup")


class Periods(NamedTuple):
    """The scheduler periods in which a process was runnable, and those of them in which it used up its quota."""

    total: int
    throttled: int


class CpuQuota:
    """The cgroup of one process."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def periods(self) -> Periods:
        """Return the counts since the quota was set."""
        fields = dict(line.split() for line in (self._directory / "cpu.stat").read_text().splitlines())
        return Periods(int(fields["nr_periods"]), int(fields["nr_throttled"]))


@contextlib.contextmanager
def limit_cpu(pids: Sequence[int], cores: float, period_us: int) -> Iterator[list[CpuQuota]]:
    """Limit each process to ``cores`` for the duration of the block. Raises OSError if cgroups are not writable."""
    root = _V1_ROOT if (_V1_ROOT / "cpu.cfs_quota_us").exists() else _V2_ROOT
    quota_us = round(cores * period_us)
    with contextlib.ExitStack() as stack:
        quotas = []
        for pid in pids:
            directory = root / f"durable-streams-bench-{os.getpid()}-{pid}"
            directory.mkdir()
            stack.callback(_remove, directory)
            if root == _V1_ROOT:
                (directory / "cpu.cfs_period_us").write_text(str(period_us))
                (directory / "cpu.cfs_quota_us").write_text(str(quota_us))
            else:
                (directory / "cpu.max").write_text(f"{quota_us} {period_us}")
            (directory / "cgroup.procs").write_text(str(pid))
            quotas.append(CpuQuota(directory))
        yield quotas


def _remove(directory: Path) -> None:
    for pid in (directory / "cgroup.procs").read_text().split():
        (directory.parent / "cgroup.procs").write_text(pid)
    directory.rmdir()
