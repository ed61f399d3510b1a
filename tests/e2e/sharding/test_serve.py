"""``serve --shards``: one process per shard behind one HTTP and one gRPC address."""

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_proto.slots import SlotMap
from tests.support.cluster_process import free_base_port, is_running, kill, wait_for_exit
from tests.support.server_process import LOOPBACK, Server, running, wait_until

nightly = pytest.mark.nightly(part="sharding")

SHARDS = 2
PATHS = list({SlotMap.even(SHARDS).shard_of(path): path for path in map(str, range(20))}.values())
"""One path on each shard."""


class Host(Server):
    """A ``serve --shards`` supervisor on a free block of ports."""

    def __init__(self, folder: Path, arguments: Sequence[str] = ()) -> None:
        super().__init__(folder, arguments)
        self.base_port = free_base_port(1, shards=SHARDS)
        self.ports = {name: port for port, name in enumerate(self.ports, self.base_port)}

    def command(self) -> list[str]:
        options = ["--shards", str(SHARDS), "--base-port", str(self.base_port), "--data-dir", str(self.folder / "data")]
        return [sys.executable, "-m", "durable_streams_client.cli", "serve", *options, *self.arguments]

    def field(self, name: str) -> str:
        """Return a field of the ready line."""
        assert self.process is not None
        return dict(field.split("=", 1) for field in self.process.ready_line.split()[1:])[name]

    @property
    def pids(self) -> list[int]:
        return [int(pid) for pid in self.field("pids").split(",")]

    @property
    def log(self) -> str:
        assert self.process is not None
        return self.process.stderr


@contextlib.contextmanager
def running_hosts(*hosts: Host) -> Iterator[None]:
    """Start hosts that wait for each other, and stop them on exit."""
    with contextlib.ExitStack() as stack:
        processes = [host.launch() for host in hosts]
        for process in processes:
            stack.callback(process.terminate)
        for process in processes:
            process.wait_ready()
        yield


def create_streams(url: str) -> None:
    for path in PATHS:
        assert httpx.put(f"{url}/v1/stream/{path}", content=path, timeout=60).status_code == 201


def read_streams(target: str) -> list[str]:
    async def main() -> list[str]:
        async with Client(target, timeout_s=60) as client:
            return [(await client.stream(path).read_all()).data.decode() for path in PATHS]

    return asyncio.run(main())


@pytest.mark.integration
def test_serves_all_shards_behind_one_address(tmp_path: Path) -> None:
    host = Host(tmp_path)
    with running(host):
        create_streams(host.url)
        assert read_streams(host.field("grpc")) == PATHS
        assert host.field("ops") == f"{LOOPBACK}:{host.base_port + 3},{LOOPBACK}:{host.base_port + 203}"
    assert host.process is not None
    assert host.process.stdout_lines == [host.process.ready_line]
    assert not any(map(is_running, host.pids))
    assert sorted(os.listdir(tmp_path / "data")) == ["shard-0-of-2", "shard-1-of-2"]
    assert set(re.findall(r" local_shard=(\d)", host.log)) == {"0", "1"}


@nightly
def test_address_survives_loss_of_any_process(tmp_path: Path) -> None:
    host = Host(tmp_path)
    slots = SlotMap.even(SHARDS)
    with running(host):
        assert host.process is not None
        create_streams(host.url)
        for shard, pid in enumerate(host.pids):
            other = next(path for path in PATHS if slots.shard_of(path) != shard)
            os.kill(host.process.pid, signal.SIGSTOP)  # Delays the restart.
            try:
                kill(pid)
                wait_for_exit([pid])
                assert [httpx.get(host.stream(other), timeout=60).text for _ in range(10)] == [other] * 10
            finally:
                os.kill(host.process.pid, signal.SIGCONT)
            wait_until(lambda: f"worker restarted local_shard={shard}" in host.log, lambda: host.log)  # noqa: B023
            assert read_streams(host.field("grpc")) == PATHS


@nightly
def test_children_exit_with_killed_supervisor_and_keep_data(tmp_path: Path) -> None:
    host = Host(tmp_path, ["--http", f"{LOOPBACK}:0", "--grpc", f"{LOOPBACK}:0", "--ops", f"{LOOPBACK}:0"])
    with running(host):
        create_streams(f"http://{host.field('http')}")
        host.kill()
        wait_for_exit(host.pids)
    with running(host):
        assert read_streams(host.field("grpc")) == PATHS


@nightly
def test_second_server_cannot_share_ports_or_data(tmp_path: Path) -> None:
    first = Host(tmp_path / "first")
    with running(first):
        for number, (arguments, message) in enumerate(
            [
                (["--http", first.field("http")], "http: cannot listen on"),
                (["--grpc", first.field("grpc")], "grpc: cannot listen on"),
                (["--grpc", first.field("grpc"), "--shards", "1"], "grpc: cannot listen on"),
                (["--peer", first.field("peer").split(",")[0]], "grpc: cannot listen on"),
                (["--data-dir", first.field("data")], "is in use by another process"),
                (["--auth-file", "missing.toml"], "missing.toml"),
            ]
        ):
            second = Host(tmp_path / str(number), arguments)
            assert second.launch().wait(120) == 2, second.log
            assert message in second.log
            assert "Traceback" not in second.log


@nightly
def test_hosts_bootstrap_and_join_with_host_addresses(tmp_path: Path) -> None:
    hosts = {name: Host(tmp_path / name, ["--node", name]) for name in ("n1", "n2", "n3")}
    peers = {name: f"{LOOPBACK}:{host.ports['peer']}" for name, host in hosts.items()}
    first, second, third = hosts.values()
    for host in (first, second):
        host.arguments += ["--initial-cluster", f"n1={peers['n1']},n2={peers['n2']}"]
    third.arguments += ["--join", peers["n2"]]
    with running_hosts(first, second):
        create_streams(first.url)
        with running(third):
            for ops in third.field("ops").split(","):  # A member reports ready once it is a voter.
                wait_until(lambda: httpx.get(f"http://{ops}/readyz", timeout=60).is_success, ops)  # noqa: B023
            assert first.stop() == 0
            assert read_streams(third.url) == PATHS
