"""The life cycle of the test node that ``running_node`` starts."""

import asyncio
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from durable_streams_client import Client
from durable_streams_client.sync import Client as SyncClient
from durable_streams_client.testing import NodeNotReadyError, NodeProcess, running_node
from tests.support.cluster_process import is_running, wait_for_exit

pytestmark = pytest.mark.integration

NO_QUORUM = "n1=127.0.0.1:1,n2=127.0.0.1:2,n3=127.0.0.1:3"
"""A cluster whose other two members do not exist, so that the node never becomes ready."""


def get(url: str) -> bytes:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
        body: bytes = response.read()
    return body


def test_node_runs_for_duration_of_block() -> None:
    with running_node() as node, SyncClient(node.target) as over_grpc, SyncClient(node.url) as over_http:
        over_grpc.stream("s").create(content_type="text/plain", body="one")
        assert over_http.stream("s").read().text() == "one"
        assert get(f"{node.url}/v1/stream/s") == b"one"
        assert get(f"{node.ops_url}/readyz") == b"ok\n"
        assert is_running(node.pid)
    wait_for_exit([node.pid])


async def test_supports_async_with() -> None:
    async with running_node() as node, Client(node.target) as client:
        await client.stream("s").create(content_type="text/plain", body="one")
        assert (await client.stream("s").read()).text() == "one"
    wait_for_exit([node.pid])


def test_data_directory_persists_across_runs(tmp_path: Path) -> None:
    with running_node(tmp_path / "data") as node, SyncClient(node.target) as client:
        client.stream("s").create(content_type="text/plain", body="one")
    with running_node(tmp_path / "data") as node, SyncClient(node.target) as client:
        assert client.stream("s").read().text() == "one"


def test_ignores_environment_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DURABLE_STREAMS_INITIAL_CLUSTER", NO_QUORUM)
    with running_node() as node:
        assert get(f"{node.ops_url}/readyz") == b"ok\n"


def test_startup_failure_quotes_log() -> None:
    with pytest.raises(NodeNotReadyError, match=r"^the node exited with code 2; .*\n.*unknown setting 'htpt'"):
        running_node(arguments=["--htpt", "1"]).__enter__()


def test_missing_extra_reports_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "rocksdict.py").write_text("raise ModuleNotFoundError('no', name='rocksdict')")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))
    with pytest.raises(NodeNotReadyError, match=r"'rocksdict', which is not installed; try:\n  pip install '"):
        running_node().__enter__()


def never_ready(directory: Path, **timeouts: float) -> NodeProcess:
    return running_node(directory / "data", arguments=["--initial-cluster", NO_QUORUM], **timeouts)


def test_kills_node_after_ready_timeout(tmp_path: Path) -> None:
    process = never_ready(tmp_path, ready_timeout_s=0.5)
    with pytest.raises(NodeNotReadyError, match=r"^the node was not ready within 0\.5 s; last log lines:"):
        process.__enter__()
    assert process._child.returncode == -signal.SIGKILL


async def test_kills_node_when_startup_is_cancelled(tmp_path: Path) -> None:
    process = never_ready(tmp_path)
    entering = asyncio.ensure_future(process.__aenter__())
    await asyncio.sleep(0)
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    assert process._child.returncode == -signal.SIGKILL


def test_kills_node_after_stop_timeout() -> None:
    process = running_node(stop_timeout_s=0.1)
    with process as node:
        os.kill(node.pid, signal.SIGSTOP)
    assert process._child.returncode == -signal.SIGKILL


def test_exit_tolerates_dead_node() -> None:
    with running_node() as node:
        os.kill(node.pid, signal.SIGKILL)
    wait_for_exit([node.pid])


def test_node_exits_when_parent_is_killed() -> None:
    script = "from durable_streams_client.testing import running_node\nwith running_node() as n: print(n.pid); input()"
    command = [sys.executable, "-u", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tests:
        assert tests.stdout is not None
        pid = int(tests.stdout.readline())
        assert is_running(pid)
        tests.kill()
    wait_for_exit([pid])


def test_import_needs_neither_pytest_nor_server() -> None:
    script = (
        "import sys; sys.modules['pytest'] = None; import durable_streams_client.testing; "
        "print([name for name in sys.modules if 'cluster' in name or name.startswith('grpc')])"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout == "[]\n"
