"""Tests for the worker pool: port sharing, startup, restarts and shutdown."""

import asyncio
import contextlib
import itertools
import logging
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from durable_streams_cluster.cli import supervisor
from durable_streams_cluster.cli import workers as module
from durable_streams_cluster.cli.workers import WorkerPool
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.schema import Address
from tests.support.cluster_process import kill
from tests.support.server_process import LOOPBACK, free_ports, wait_until_async

TIMEOUT_S = 20.0

pytestmark = [pytest.mark.integration, pytest.mark.loop("uvloop", timeout_s=TIMEOUT_S, tasks_end_within_s=0)]

ANY_PORT = Address(LOOPBACK, 0)

SCRIPT = """
import pathlib, signal, sys, time
folder, http, number = pathlib.Path(sys.argv[1]), sys.argv[3], sys.argv[5]
assert sys.argv[2:5:2] == ["--http", "--worker"]
starts = folder / number
starts.write_text(starts.read_text() + "." if starts.exists() else ".")
kind = (folder / f"kind-{number}").read_text()
if kind == "ignore-sigterm":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
if kind.isdigit():
    sys.exit(int(kind))
if kind != "slow":
    print(f"ready http={http} ops=127.0.0.1:{5000 + int(number)}", flush=True)
while kind == "heartbeat":
    print("alive", flush=True)
    time.sleep(0.01)  # The interval between heartbeats.
if kind != "crash":
    sys.stdin.read()
"""


class World:
    """A pool of scripted workers. Files in ``folder`` set each worker's behavior and count its starts."""

    def __init__(self, folder: Path, *kinds: str) -> None:
        self.folder = folder
        self.program = folder / "python"
        self.program.symlink_to(sys.executable)
        for number, kind in enumerate(kinds):
            self.set_behavior(number, kind)
        program = [str(self.program), "-S", "-E", "-c", SCRIPT, str(folder)]
        self.workers = WorkerPool({"http": ANY_PORT}, len(kinds), program, drain_timeout_s=0.1)
        self.stopping = asyncio.Event()

    def set_behavior(self, number: int, kind: str) -> None:
        """Set a worker's behavior: good, heartbeat, ignore-sigterm, slow (never ready), crash or an exit code."""
        (self.folder / f"kind-{number}").write_text(kind)

    def start_count(self, number: int) -> int:
        return len((self.folder / str(number)).read_text())


def child_pids() -> set[int]:
    """Return the process IDs of this process's children."""
    files = Path(f"/proc/{os.getpid()}/task").glob("*/children")
    return {int(pid) for file in files for pid in file.read_text().split()}


@contextlib.asynccontextmanager
async def open_world(folder: Path, *kinds: str) -> AsyncIterator[World]:
    """Yield a world. On exit, stop its workers and check that no process remains."""
    unrelated_pids = child_pids()  # The session fixtures of other modules may have processes.
    world = World(folder, *kinds)
    try:
        yield world
        await world.workers.stop()
        assert world.workers.pids() == []
        assert child_pids() - unrelated_pids == set()
    finally:
        for pid in child_pids() - unrelated_pids:
            kill(pid)
        # uvloop cannot close a loop that has an unreaped process.
        await asyncio.gather(*(process.wait() for process in tuple(world.workers._supervisor._processes.values())))


@contextlib.asynccontextmanager
async def supervised(world: World) -> AsyncIterator[None]:
    """Start all workers and restart any that exit."""
    await world.workers.start(world.stopping)
    yield


@pytest.fixture(autouse=True)
def _short_restart_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RESTART_DELAY_S", 0.01)


def logged_fields(caplog: pytest.LogCaptureFixture, message: str) -> list[dict[str, object]]:
    """Return the fields of every log record with this message."""
    return [vars(record)["fields"] for record in caplog.records if record.getMessage() == message]


# --- Port reservation


async def test_reserves_port_exclusively() -> None:
    first = WorkerPool({"http": ANY_PORT}, 1, [])
    assert first.addresses["http"].port != 0
    with pytest.raises(ConfigError, match=f"http: cannot listen on {first.addresses['http']}: the address is in use"):
        WorkerPool({"http": first.addresses["http"]}, 1, [])
    with pytest.raises(OSError, match="in use"):
        socket.create_server((LOOPBACK, first.addresses["http"].port))
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((LOOPBACK, first.addresses["http"].port))
    with socket.create_server((LOOPBACK, first.addresses["http"].port), reuse_port=True) as listener:
        with pytest.raises(ConfigError):
            WorkerPool({"http": first.addresses["http"]}, 1, [])
        for _ in range(20):
            socket.create_connection((LOOPBACK, first.addresses["http"].port)).close()
            listener.accept()[0].close()
    await first.stop()
    second = WorkerPool({"http": first.addresses["http"]}, 1, [])
    await second.stop()


async def test_reserves_port_with_closed_connections_of_earlier_server() -> None:
    address = Address(LOOPBACK, *free_ports(1))
    with socket.create_server((LOOPBACK, address.port)) as earlier, socket.create_connection(earlier.getsockname()):
        earlier.accept()[0].close()  # The side that closes first enters TIME_WAIT.
    pool = WorkerPool({"http": address}, 1, [])
    with pytest.raises(ConfigError, match="is in use"):
        WorkerPool({"http": address}, 1, [])
    await pool.stop()


async def test_rejects_unavailable_address() -> None:
    (port,) = free_ports(1)
    for reuse in (False, True):
        with (
            socket.create_server((LOOPBACK, port), reuse_port=reuse),
            pytest.raises(ConfigError, match="is in use"),
        ):
            WorkerPool({"http": Address(LOOPBACK, port)}, 1, [])
    with pytest.raises(ConfigError, match=r"cannot listen on 192\.0\.2\.1:5"):
        WorkerPool({"http": Address("192.0.2.1", 5)}, 1, [])
    with pytest.raises(ConfigError, match=r"cannot listen on nowhere\.invalid:5"):
        WorkerPool({"http": Address("nowhere.invalid", 5)}, 1, [])


# --- Startup


async def test_passes_address_and_number_to_each_worker(tmp_path: Path) -> None:
    async with open_world(tmp_path, "good", "good", "good") as world:
        lines = await world.workers.start(world.stopping)
        http = world.workers.addresses["http"]
        assert lines == [f"ready http={http} ops=127.0.0.1:{5000 + number}" for number in range(3)]
        assert len(set(world.workers.pids())) == 3


@pytest.mark.parametrize(("code", "error"), [("2", ConfigError), ("1", Unavailable)])
async def test_startup_fails_if_one_worker_fails(
    code: str, error: type[Exception], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_world(tmp_path, "good", code, "slow") as world:
        starting = asyncio.ensure_future(world.workers.start(world.stopping))
        with pytest.raises(error, match=rf"worker 1 could not start \(exit code {code}\)"):
            await starting


async def test_stop_interrupts_slow_startup(tmp_path: Path) -> None:
    async with open_world(tmp_path, "good", "slow") as world:
        starting = asyncio.ensure_future(world.workers.start(world.stopping))
        await wait_until_async(lambda: len(world.workers.pids()) == 2)
        world.stopping.set()
        assert len(await starting) <= 1


@pytest.mark.parametrize("iterations", range(8))
async def test_stop_interrupts_startup_at_any_point(iterations: int, tmp_path: Path) -> None:
    async with open_world(tmp_path, "good", "good") as world:
        starting = asyncio.ensure_future(world.workers.start(world.stopping))
        for _ in range(iterations):
            await asyncio.sleep(0)
        world.stopping.set()
        await starting


async def test_missing_program_raises(tmp_path: Path) -> None:
    async with open_world(tmp_path, "good", "good") as world:
        world.program.unlink()
        with pytest.raises(FileNotFoundError):
            await world.workers.start(world.stopping)


# --- Restarts


async def test_restarts_only_the_worker_that_exited(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with open_world(tmp_path, "good", "good") as world, supervised(world):
        first, second = world.workers.pids()
        for count in range(1, 4):
            os.kill(world.workers.pids()[0], signal.SIGKILL)
            await wait_until_async(lambda: len(logged_fields(caplog, "worker restarted")) == count)  # noqa: B023
        assert world.workers.pids()[1] == second
        assert world.workers.pids()[0] != first
        assert (world.start_count(0), world.start_count(1)) == (4, 1)
    assert logged_fields(caplog, "worker exited; restarting") == [{"worker": 0, "status": "signal 9"}] * 3
    for fields in logged_fields(caplog, "worker restarted"):
        assert fields["worker"] == 0
        assert str(fields["ready_line"]).startswith("ready http=")


async def test_restarts_workers_that_exit_together(tmp_path: Path) -> None:
    async with open_world(tmp_path, "good", "good") as world, supervised(world):
        before = set(world.workers.pids())
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        await wait_until_async(lambda: len(set(world.workers.pids()) - before) == 2)


async def test_restarts_ready_worker_while_another_is_starting(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_world(tmp_path, "crash", "slow") as world:
        starting = asyncio.ensure_future(world.workers.start(world.stopping))
        await wait_until_async(lambda: len(logged_fields(caplog, "worker exited; restarting")) > 1)
        world.stopping.set()
        await starting


def test_restart_delay_doubles_up_to_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RESTART_DELAY_S", 4)
    assert list(itertools.islice(module._restart_delays_s(), 5)) == [4, 8, 16, 30, 30]


async def test_retries_failed_restart(tmp_path: Path) -> None:
    """Restarts are retried even if spawning fails, because the system may be temporarily out of resources."""
    async with open_world(tmp_path, "good", "good") as world, supervised(world):
        first, second = world.workers.pids()
        world.set_behavior(0, "1")
        os.kill(first, signal.SIGKILL)
        await wait_until_async(lambda: world.start_count(0) > 3)
        world.program.unlink()
        await wait_until_async(lambda: world.workers.pids() == [second])
        await asyncio.sleep(0.1)
        world.set_behavior(0, "good")
        world.program.symlink_to(sys.executable)
        await wait_until_async(lambda: len(world.workers.pids()) == 2)
        assert world.workers.pids()[1] == second


# --- Shutdown


async def test_kills_worker_that_ignores_sigterm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STOP_GRACE_S", 0.1)
    async with open_world(tmp_path, "ignore-sigterm", "good", "ignore-sigterm") as world, supervised(world):
        assert not await world.workers.stop()


@pytest.mark.parametrize("when", ["before restart", "during restart"])
async def test_stop_during_restart_leaves_no_process(
    when: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_world(tmp_path, "good", "good") as world, supervised(world):
        first = world.workers.pids()[0]
        world.set_behavior(0, "slow")
        if when == "before restart":
            monkeypatch.setattr(module, "RESTART_DELAY_S", TIMEOUT_S)
        os.kill(first, signal.SIGKILL)
        if when == "during restart":
            await wait_until_async(lambda: world.start_count(0) == 2)
        else:
            await wait_until_async(lambda: len(world.workers.pids()) == 1)


async def test_restarts_only_the_frozen_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(supervisor, "HEARTBEAT_INTERVAL_S", 0.05)
    async with open_world(tmp_path, "heartbeat", "heartbeat") as world, supervised(world):
        os.kill(world.workers.pids()[1], signal.SIGSTOP)
        await wait_until_async(lambda: world.start_count(1) == 2)
        assert world.start_count(0) == 1
        assert logged_fields(caplog, "worker is not responding; killing it") == [{"worker": 1}]
