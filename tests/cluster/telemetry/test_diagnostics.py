"""Diagnostic reports on the process."""

import asyncio
import json

from durable_streams_cluster.telemetry.diagnostics import MAX_REPORT_BYTES, collect_reports, process_report, task_report


def test_reports_task_stacks_and_process_info() -> None:
    async def main() -> dict[str, str]:
        async def waits_here() -> None:
            await asyncio.get_running_loop().create_future()

        task = asyncio.create_task(waits_here(), name="stuck")
        await asyncio.sleep(0)
        try:
            return await collect_reports({"tasks.txt": task_report}, {"process.json": process_report})
        finally:
            task.cancel()

    reports = asyncio.run(main())
    assert reports["tasks.txt"].startswith("2 tasks\n")
    assert "task stuck\n" in reports["tasks.txt"]
    assert "waits_here" in reports["tasks.txt"]
    assert "thread MainThread\n" in reports["tasks.txt"]
    info = json.loads(reports["process.json"])
    assert info["cpus"] >= 1
    assert info["open_files"] < info["open_files_limit"]


async def test_truncates_long_reports_and_captures_errors() -> None:
    def broken() -> str:
        raise RuntimeError("no disk")

    generators = {
        "log.txt": lambda: "old" + "\u00e9" * MAX_REPORT_BYTES + "new",
        "short": lambda: "x",
        "odd": lambda: "\ud800",
        "broken": broken,
    }
    reports = await collect_reports(generators, {})
    assert reports["log.txt"].startswith("...\n")
    assert reports["log.txt"].endswith("\u00e9new")
    assert len(reports["log.txt"].encode()) <= MAX_REPORT_BYTES + 10
    assert (reports["short"], reports["odd"]) == ("x", "\\ud800")
    assert reports["broken"] == "failed to generate report: RuntimeError: no disk\n"
