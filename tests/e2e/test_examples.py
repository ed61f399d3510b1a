"""Tests that run the programs in ``examples/``."""

import asyncio
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.simulation.loop import VirtualLoop
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, clean_environment, running_server, wait_until

pytestmark = pytest.mark.nightly(part="docs")

EXPECTED_OUTPUT = {
    "agent": "what is up? -> WHAT IS UP?\nreally? -> REALLY?\n",
    "agents_session": "Your messages: I am Ada.\nYour messages: I am Ada. Who am I?\n",
    "chat": "ada: hello\nbob: hi!\nada: bye\n",
    "exactly_once": "100000 records, each once and in order\n",
    "langgraph_approval": "drafting\nwaiting: Send 'Refund of 20 EUR'?\nsent: Refund of 20 EUR\n",
    "mcp_resume": "page 1\npage 2\npage 3\npage 4\nwrote 4 pages\n",
    "pool": "all 120 jobs are done\n",
    "worker": "first run: [0, 1]\nsecond run: [2, 3, 4]\n",
    "workflow": "plan, research, draft, review, publish by 5 workers\n",
}


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", webhooks_allow="http://127.0.0.1:*") as node:
        yield node


@pytest.mark.parametrize("name", EXPECTED_OUTPUT)
def test_example_prints_expected_output(server: Server, name: str) -> None:
    command = [sys.executable, str(ROOT / "examples" / f"{name}.py"), f"{LOOPBACK}:{server.ports['grpc']}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, EXPECTED_OUTPUT[name], "")


def test_embedded_example_serves_streams(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "uvicorn", "--app-dir", str(ROOT / "examples"), "--port", "0", "embedded:app"]
    process = Process(command, clean_environment(), tmp_path, tmp_path / "stderr.log")
    try:
        wait_until(lambda: "running on" in process.stderr or not process.running, "uvicorn did not start")
        match = re.search(r"running on (http://[0-9.:]+)", process.stderr)
        assert match, process.stderr
        with httpx.Client(trust_env=False) as http:
            stream = f"{match[1]}/streams/v1/stream/hello"
            assert http.put(stream, content=b"hello world").status_code == 201
            assert http.get(stream).content == b"hello world"
        process.terminate()
        assert "Application shutdown complete" in process.stderr
        assert (tmp_path / "data" / "identity").exists()
    finally:
        if process.running:
            process.kill()


def test_presence_agents_pick_different_tasks_after_election_delay() -> None:
    board = runpy.run_path(str(ROOT / "examples" / "presence" / "board.py"))
    member = board["Member"]
    election_s = 3 * board["PAUSE_S"]
    rows = {name: member(name, name, task) for name, task in (("Sam", "3"), ("Kyle", "4"))}

    class DelayedDatabase:
        def __getitem__(self, _: object) -> dict[str, Any]:
            return rows

        async def write(self, event: dict[str, Any]) -> None:
            await asyncio.sleep(max(0.005, election_s - asyncio.get_running_loop().time()))
            rows[event["key"]] = member(**event["value"])

    tasks = {task_id: board["Task"](task_id, done=False) for task_id in "1234"}
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, pytest.raises(TimeoutError):
        runner.run(asyncio.wait_for(board["run_agents"](DelayedDatabase(), tasks, "Ada", "Grace"), 10 * election_s))
    assert sorted(row.task for row in rows.values()) == ["1", "2", "3", "4"]


def test_launcher_builds_without_nextjs_telemetry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    npm = tmp_path / "npm"
    npm.write_text('#!/bin/sh\necho "$1 $NEXT_TELEMETRY_DISABLED" >> calls\n')
    npm.chmod(0o755)
    (tmp_path / "package.json").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("NEXT_TELEMETRY_DISABLED", raising=False)
    runpy.run_path(str(ROOT / "examples" / "__main__.py"))["build"](tmp_path)
    assert (tmp_path / "calls").read_text() == "install 1\nrun 1\n"


def test_every_example_is_covered() -> None:
    programs = {path.stem for path in (ROOT / "examples").glob("*.py")}
    launcher = {"__main__", "run_backend"}
    assert programs - launcher == {*EXPECTED_OUTPUT, "embedded"}
