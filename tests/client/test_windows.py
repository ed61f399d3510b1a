"""The SDK and the command line with the restrictions of Windows. This is no substitute for a run on Windows."""

import os
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

import durable_streams_cluster
from durable_streams_client import FileOffsetStore
from durable_streams_client.streams import consumer
from durable_streams_client.testing import NodeNotReadyError, running_node
from tests.support import windows_imitation
from tests.support.server_process import LOOPBACK, Server

NEEDS_LINUX = "needs Linux, and does not run on Windows. Next step: run it in WSL or in a container"


def run(*arguments: str, server: Server | None = None) -> subprocess.CompletedProcess[str]:
    target = {"DURABLE_STREAMS_TARGET": f"{LOOPBACK}:{server.ports['grpc']}"} if server else {}
    command = [sys.executable, "-X", "utf8", "-P", windows_imitation.__file__, *arguments]
    return subprocess.run(command, capture_output=True, encoding="utf-8", env=os.environ | target, check=False)


@pytest.mark.integration
def test_writes_utf8_over_grpc(server: Server) -> None:
    prefix = f"{uuid4().hex}/"
    assert run("create", f"{prefix}世界", server=server).returncode == 0
    assert "世界" in run("list", prefix, server=server).stdout
    assert "🌍" in run("head", f"{prefix}🌍", server=server).stderr


@pytest.mark.integration
def test_worker_starts_command_by_its_full_name(server: Server) -> None:
    name = uuid4().hex
    run("sub", "create", name, f"{name}/*", server=server).check_returncode()
    run("append", f"{name}/a", "--create", "--json", "42", server=server).check_returncode()
    result = run("sub", "work", name, "--idle", "100ms", "--", "sh", "-c", 'cat; echo "$0"', server=server)
    message, program = result.stdout.splitlines()
    assert (result.returncode, message, Path(program).is_absolute()) == (0, "42", True)


@pytest.mark.integration
@pytest.mark.parametrize(
    "command",
    ["serve --in-memory", "admin backup create backups", "postgres sync --dsn host=127.0.0.1 --stream s --table a.b"],
)
def test_command_says_that_it_needs_linux(command: str) -> None:
    result = run(*command.split())
    (line,) = result.stderr.splitlines()
    assert result.returncode != 0
    assert line.endswith(NEEDS_LINUX)


def test_fixture_says_that_it_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(NodeNotReadyError, match=NEEDS_LINUX), running_node():
        pass


def test_embedded_node_says_that_it_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    class MissingPackageFinder:
        def find_spec(self, *_: object) -> None:
            raise ModuleNotFoundError(name="rocksdict")

    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "durable_streams_cluster.server.embedded", raising=False)
        patch.setattr(sys, "meta_path", [MissingPackageFinder()])
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(ModuleNotFoundError, match=NEEDS_LINUX):
            _ = durable_streams_cluster.EmbeddedNode


@pytest.mark.loop("asyncio")
async def test_offset_file_is_read_only_under_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Windows cannot replace a file while another thread has it open."""
    read_bytes = Path.read_bytes
    was_locked: list[bool] = []

    def record_read(path: Path) -> bytes:
        was_locked.append(consumer._THREAD_LOCK.locked())
        return read_bytes(path)

    store = FileOffsetStore(tmp_path / "offsets.json")
    await store.save("a", "1")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr(Path, "read_bytes", record_read)
        assert await store.load("a") == "1"
    assert was_locked == [True]


@pytest.mark.loop("asyncio")
async def test_offset_file_is_resolved_only_under_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows, ``realpath`` opens the file."""
    realpath = os.path.realpath
    was_locked: list[bool] = []

    def record_realpath(path: Path) -> str:
        was_locked.append(consumer._THREAD_LOCK.locked())
        return realpath(path)

    store = FileOffsetStore(tmp_path / "offsets.json")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr(os.path, "realpath", record_realpath)
        await store.save("a", "1")
    assert was_locked == [True]
