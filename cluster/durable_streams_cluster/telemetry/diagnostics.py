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
import traceback
from collections.abc import Callable, Mapping
from types import FrameType

from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, BlockingRunner

DISTRIBUTION = "durable-streams-cluster"
MAX_REPORT_BYTES = 160 * 1024
"""Maximum size of one report. A longer report is truncated from the start."""
MAX_TASKS = 500
STACK_DEPTH = 6
"""Number of stack frames listed per task and thread."""

_blocking_reports = BlockingRunner("generating the report", FILE_READ_TIMEOUT_S)


async def collect_reports(
    reports: Mapping[str, Callable[[], str]], blocking_reports: Mapping[str, Callable[[], str]]
) -> dict[str, str]:
    """Generate each named report, truncated to ``MAX_REPORT_BYTES``. A failed report contains its error instead.

    Args:
        reports: Report generators that run on the event loop.
        blocking_reports: Report generators that run in a worker thread.
    """
    texts = {name: _run_report(generate) for name, generate in reports.items()}
    for name, generate in blocking_reports.items():
        try:
            texts[name] = await _blocking_reports.run(_run_report, generate)
        except TimeoutError as error:
            texts[name] = _describe_failure(error)
    return {name: _truncate(text) for name, text in texts.items()}


def _run_report(generate: Callable[[], str]) -> str:
    try:
        return generate()
    except Exception as error:  # Diagnostics are requested when something is already broken.
        return _describe_failure(error)


def _describe_failure(error: Exception) -> str:
    return f"failed to generate report: {type(error).__name__}: {error}\n"


def _truncate(text: str) -> str:
    encoded = text.encode("utf-8", "backslashreplace")
    if len(encoded) <= MAX_REPORT_BYTES:
        return encoded.decode()
    return "...\n" + encoded[-MAX_REPORT_BYTES:].decode("utf-8", "ignore")


def process_report() -> str:
    """Return the process's platform, resource usage and package versions as JSON."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    report = {
        "pid": os.getpid(),
        "python": sys.version,
        "platform": platform.platform(),
        "cpus": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3),
        "resident_peak_kib": usage.ru_maxrss // (1024 if sys.platform == "darwin" else 1),  # macOS reports bytes.
        "open_files": len(os.listdir("/dev/fd")),
        "open_files_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "threads": sorted(thread.name for thread in threading.enumerate()),
        "packages": _package_versions(),
    }
    return json.dumps(report, indent=1) + "\n"


def _package_versions() -> dict[str, str]:
    """Return the installed versions of this distribution and its dependencies."""
    try:
        requirements = importlib.metadata.requires(DISTRIBUTION) or []
    except importlib.metadata.PackageNotFoundError:  # Running from a source checkout.
        return {}
    names = {
        DISTRIBUTION,
        *(requirement.split(";")[0].split("[")[0].split("<")[0].split(">")[0].strip() for requirement in requirements),
    }
    versions = {}
    for name in sorted(names):
        try:
            versions[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            continue  # Belongs to an extra that is not installed.
    return versions


def task_report() -> str:
    """Return the stack traces of up to ``MAX_TASKS`` asyncio tasks, and of all threads."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    all_tasks = asyncio.all_tasks()
    lines = [f"{len(all_tasks)} tasks"]
    for task in itertools.islice(all_tasks, MAX_TASKS):
        lines += [f"task {task.get_name()}", *map(_format_frame, task.get_stack(limit=STACK_DEPTH))]
    # A variable for this function's own frame would form a cycle that keeps all tasks and their requests in memory.
    stacks = {ident: _format_stack(frame) for ident, frame in sys._current_frames().items()}
    for ident, stack in stacks.items():
        lines += [f"thread {names.get(ident, ident)}", *stack]
    return "".join(f"{line}\n" for line in lines)


def _format_stack(top_frame: FrameType) -> list[str]:
    return [_format_frame(frame) for frame, _ in itertools.islice(traceback.walk_stack(top_frame), STACK_DEPTH)]


def _format_frame(frame: FrameType) -> str:
    # The formatter of the traceback module fails on frames that have no line number, so format the frame here.
    code = frame.f_code
    return f"  {code.co_filename}:{frame.f_lineno or '?'} {code.co_qualname}"
