"""Text reports on the state of this process, for troubleshooting."""

import asyncio
import importlib.metadata
import itertools
import json
import os
import platform
import resource
import sys
import threading
from collections.abc import Callable, Mapping
from types import FrameType

DISTRIBUTION = "durable-streams-cluster"
PART_BYTES = 160 * 1024
"""Maximum size of one report. A longer report is truncated from the start."""
MAX_TASKS = 500
DEPTH = 6
"""Number of stack frames listed per task and thread."""


async def gathered(
    reports: Mapping[str, Callable[[], str]], blocking_reports: Mapping[str, Callable[[], str]]
) -> dict[str, str]:
    """Generate each named report, truncated to ``MAX_REPORT_BYTES``. A failed report contains its error instead.

    Args:
        reports: Report generators that run on the event loop.
        blocking_reports: Report generators that run in a worker thread.
    """
    said = {name: _asked(part) for name, part in reports.items()}
    for name, part in blocking_reports.items():
        said[name] = await asyncio.to_thread(_asked, part)
    return {name: _end(text) for name, text in said.items()}


def _asked(part: Callable[[], str]) -> str:
    try:
        return part()
    except Exception as error:  # Diagnostics are requested when something is already broken.
        return f"failed to generate report: {type(error).__name__}: {error}\n"


def _end(text: str) -> str:
    encoded = text.encode("utf-8", "backslashreplace")
    if len(encoded) <= PART_BYTES:
        return encoded.decode()
    return "...\n" + encoded[-PART_BYTES:].decode("utf-8", "ignore")


def process() -> str:
    """Return the process's platform, resource usage and package versions as JSON."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    facts = {
        "pid": os.getpid(),
        "python": sys.version,
        "platform": platform.platform(),
        "cpus": len(os.sched_getaffinity(0)),
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3),
        "resident_peak_kib": usage.ru_maxrss,
        "open_files": len(os.listdir("/proc/self/fd")),
        "open_files_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "threads": sorted(each.name for each in threading.enumerate()),
        "packages": _packages(),
    }
    return json.dumps(facts, indent=1) + "\n"


def _packages() -> dict[str, str]:
    """Return the installed versions of this distribution and its dependencies."""
    try:
        needs = importlib.metadata.requires(DISTRIBUTION) or []
    except importlib.metadata.PackageNotFoundError:  # Running from a source checkout.
        return {}
    names = {DISTRIBUTION, *(need.split(";")[0].split("[")[0].split("<")[0].split(">")[0].strip() for need in needs)}
    found = {}
    for name in sorted(names):
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            continue  # Belongs to an extra that is not installed.
    return found


def tasks() -> str:
    """Return the stack traces of up to ``MAX_TASKS`` asyncio tasks, and of all threads."""
    names = {each.ident: each.name for each in threading.enumerate()}
    lines: list[str] = []
    waiting = asyncio.all_tasks()
    lines.append(f"{len(waiting)} tasks")
    for task in itertools.islice(waiting, MAX_TASKS):
        lines += [f"task {task.get_name()}", *map(_where, task.get_stack(limit=DEPTH))]
    for ident, newest in sys._current_frames().items():
        frame: FrameType | None = newest
        lines.append(f"thread {names.get(ident, ident)}")
        for _ in range(DEPTH):
            if frame is not None:
                lines.append(_where(frame))
                frame = frame.f_back
    return "".join(f"{line}\n" for line in lines)


def _where(frame: FrameType) -> str:
    # The traceback module fails on frames that have no line number, so format the frame here.
    code = frame.f_code
    return f"  {code.co_filename}:{frame.f_lineno or '?'} {code.co_qualname}"
