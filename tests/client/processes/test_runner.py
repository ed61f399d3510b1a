"""A series of commands under one guard."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client.processes import runner as process_runner
from durable_streams_client.processes.runner import ProcessRunner

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio")]


@pytest.fixture
def runner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProcessRunner]:
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(ProcessRunner(grace_s=600)) as runner:
        yield runner


async def run(runner: ProcessRunner, script: str, data: bytes = b"") -> int:
    return await runner.run(["sh", "-c", script], dict(os.environ), data)


async def test_concurrent_commands_take_turns_under_one_guard(runner: ProcessRunner, tmp_path: Path) -> None:
    data = bytes(1024 * 1024)
    commands = [run(runner, f"cat >>data; echo $PPID >>guards; exit {status}", data) for status in range(3)]
    assert await asyncio.gather(*commands) == [0, 1, 2]
    assert (tmp_path / "data").read_bytes() == 3 * data
    assert len(set((tmp_path / "guards").read_text().split())) == 1


async def test_command_need_not_read_its_input(runner: ProcessRunner) -> None:
    assert await run(runner, "exit 3", bytes(1024 * 1024)) == 3


async def test_ends_a_background_process_that_holds_unread_input(
    runner: ProcessRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_runner, "BACKGROUND_TIMEOUT_S", 0.01)
    script = "exec 3<&0; sleep 600 & echo $! >pid; exit 3"
    assert await asyncio.wait_for(run(runner, script, bytes(4 * 1024 * 1024)), 20) == 3
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


async def test_continues_after_a_command_that_cannot_start(runner: ProcessRunner) -> None:
    with pytest.raises(FileNotFoundError):
        await runner.run(["./missing"], {}, b"")
    assert await run(runner, "true") == 0


async def test_replaces_a_guard_that_is_killed_during_a_command(runner: ProcessRunner) -> None:
    with pytest.raises(ChildProcessError, match="guard"):
        await run(runner, "kill -9 $PPID; sleep 120")
    assert await run(runner, "true") == 0


async def test_replaces_a_guard_that_is_killed_between_commands(runner: ProcessRunner, tmp_path: Path) -> None:
    await run(runner, "echo $PPID >guard")
    guard = int((tmp_path / "guard").read_text())
    os.kill(guard, signal.SIGKILL)
    await asyncio.to_thread(os.waitpid, guard, 0)
    assert await run(runner, "true") == 0


@pytest.mark.parametrize(("grace_s", "cancellations"), [(0.01, 1), (600, 2)])
async def test_kills_a_command_that_ignores_sigterm(
    runner: ProcessRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, grace_s: float, cancellations: int
) -> None:
    monkeypatch.setattr(runner, "_grace_s", grace_s)
    os.mkfifo(tmp_path / "fifo")
    task = asyncio.create_task(run(runner, "trap '' TERM; echo $$ >fifo; exec sleep 120"))
    pid = int(await asyncio.to_thread((tmp_path / "fifo").read_text))
    for _ in range(cancellations):
        task.cancel()
        await asyncio.sleep(0)
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
