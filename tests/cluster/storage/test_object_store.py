"""The exit of a process that has just used its bucket."""

import subprocess
import sys
from pathlib import Path

import pytest

_PROGRAM = """
import asyncio, sys, time
from durable_streams_cluster.storage.object_store import ObjectStoreBucket

class SlowLoop(asyncio.SelectorEventLoop):
    def call_soon_threadsafe(self, *arguments, **options):
        super().call_soon_threadsafe(*arguments, **options)
        for _ in range(100):  # On a busy machine, the thread is preempted after it has woken the loop.
            time.sleep(0.001)

SlowLoop().run_until_complete(ObjectStoreBucket(sys.argv[1]).list_paths("prefix"))
"""


@pytest.mark.integration
def test_exits_cleanly_while_a_library_thread_still_delivers_its_result(tmp_path: Path) -> None:
    result = subprocess.run([sys.executable, "-c", _PROGRAM, tmp_path], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
