"""Diagnostic reports on the process."""

import asyncio
import json

from durable_streams_cluster.telemetry.diagnostics import PART_BYTES, gathered, process, tasks


def test_it_says_where_its_tasks_wait_and_what_it_runs_on() -> None:
    async def main() -> dict[str, str]:
        async def waits_here() -> None:
            await asyncio.get_running_loop().create_future()

        task = asyncio.create_task(waits_here(), name="stuck")
        await asyncio.sleep(0)
        try:
            return await gathered({"tasks.txt": tasks}, {"process.json": process})
        finally:
            task.cancel()

    found = asyncio.run(main())
    assert found["tasks.txt"].startswith("2 tasks\n")
    assert "task stuck\n" in found["tasks.txt"]
    assert "waits_here" in found["tasks.txt"]
    assert "thread MainThread\n" in found["tasks.txt"]
    facts = json.loads(found["process.json"])
    assert facts["cpus"] >= 1
    assert facts["open_files"] < facts["open_files_limit"]


def test_of_what_is_long_the_end_is_kept_and_what_fails_says_so() -> None:
    def broken() -> str:
        raise RuntimeError("no disk")

    parts = {
        "log.txt": lambda: "old" + "\u00e9" * PART_BYTES + "new",
        "short": lambda: "x",
        "odd": lambda: "\ud800",
        "broken": broken,
    }
    kept = asyncio.run(gathered(parts, {}))
    assert kept["log.txt"].startswith("...\n")
    assert kept["log.txt"].endswith("\u00e9new")
    assert len(kept["log.txt"].encode()) <= PART_BYTES + 10
    assert (kept["short"], kept["odd"]) == ("x", "\\ud800")
    assert kept["broken"] == "failed to generate report: RuntimeError: no disk\n"
