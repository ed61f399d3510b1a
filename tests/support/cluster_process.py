"""A local cluster run by ``durable-streams cluster up`` on free loopback ports."""

import contextlib
import itertools
import os
import re
import signal
import ssl
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from durable_streams_cluster.config.host import shard_ports
from durable_streams_proto.slots import SlotMap
from tests.support.server_process import LOOPBACK, Process, Server, free_ports, reserve_port, running, wait_until
from tests.support.urls import open_url

PORT_STRIDE = 10
PORTS_PER_NODE = 4


class LocalCluster(Server):
    """A ``cluster up`` supervisor with a fixed data directory and base port."""

    def __init__(self, folder: Path, nodes: int = 3, *, shards: int = 1, **settings: str) -> None:
        """Configure the cluster. ``settings`` apply to all nodes, for example ``long_poll_timeout="500ms"``."""
        super().__init__(folder, **settings)
        self.nodes = nodes
        self.shards = shards
        self.ca: str | None = None
        """The CA file that verifies the ops listeners. Set it if the settings enable TLS."""
        self.base_port = free_base_port(nodes, shards=shards)

    @property
    def names(self) -> list[str]:
        return [f"n{number + 1}" for number in range(self.nodes)]

    @property
    def urls(self) -> list[str]:
        """The HTTP base URL of each node."""
        return [f"http://{LOOPBACK}:{self.base_port + PORT_STRIDE * number}" for number in range(self.nodes)]

    @property
    def url(self) -> str:
        return self.urls[0]

    @property
    def targets(self) -> list[str]:
        """The gRPC address of each node."""
        return [f"{LOOPBACK}:{self.base_port + PORT_STRIDE * number + 1}" for number in range(self.nodes)]

    def command(self) -> list[str]:
        options = ["--data-dir", str(self.folder / "data"), "--base-port", str(self.base_port)]
        if self.shards > 1:
            options += ["--shards", str(self.shards)]
        command = [sys.executable, "-m", "durable_streams_client.cli", "cluster", "up"]
        return [*command, "--nodes", str(self.nodes), *options]

    def label(self, name: str, shard: int) -> str:
        """Return the name of a process in ``pids`` and in the output: ``n1``, or ``n1/s2`` with several shards."""
        return name if self.shards == 1 else f"{name}/s{shard}"

    def address(self, name: str, listener: str, shard: int = 0) -> str:
        """Return ``HOST:PORT`` of the ``grpc``, ``peer`` or ``ops`` listener that only this process has."""
        first_port = self.base_port + PORT_STRIDE * self.names.index(name)
        ports = shard_ports(first_port + 2, first_port + 3, shard)
        return f"{LOOPBACK}:{first_port + 1 if self.shards == 1 and listener == 'grpc' else ports[listener]}"

    def path_on(self, shard: int, prefix: str = "stream") -> str:
        """Return a stream path that starts with ``prefix`` and belongs to ``shard``."""
        slots = SlotMap.even(self.shards)
        return next(path for number in itertools.count() if slots.shard_of(path := f"{prefix}-{number}") == shard)

    def shard_pids(self, shard: int) -> dict[str, int]:
        """Return the process ID of each member of a shard when the cluster started, by node name."""
        return {name: self.pids[self.label(name, shard)] for name in self.names}

    @property
    def pids(self) -> dict[str, int]:
        """The ID of each process when the cluster started, by label."""
        assert self.process is not None
        match = re.search(r" pids=(\S+) ", self.process.ready_line)
        assert match, self.process.ready_line
        labels = [self.label(name, shard) for name in self.names for shard in range(self.shards)]
        return dict(zip(labels, map(int, match[1].split(",")), strict=True))

    def leader(self, shard: int = 0) -> str:
        """Wait for a leader and return its name. A stalled machine can leave a ready cluster briefly without one."""
        leaders: list[str] = []

        def has_leader() -> bool:
            leaders.extend(self._leaders(shard))
            return bool(leaders)

        wait_until(has_leader, "no leader was elected")
        return leaders[0]

    def _leaders(self, shard: int) -> list[str]:
        leaders = []
        for name in self.names:
            with contextlib.suppress(OSError):
                if "leader: leader in term" in self.get_ops(name, shard, "/readyz?verbose"):
                    leaders.append(name)
        return leaders

    def get_ops(self, name: str, shard: int, path: str) -> str:
        """Return the response of a process's ops listener. Raises OSError."""
        scheme, context = ("http", None) if self.ca is None else ("https", ssl.create_default_context(cafile=self.ca))
        url = f"{scheme}://{self.address(name, 'ops', shard)}{path}"
        with open_url(url, timeout=10, context=context) as response:
            return str(response.read(), "utf-8")


def free_base_port(nodes: int, *, shards: int = 1) -> int:
    """Reserve the ports of ``nodes`` nodes and return the first."""
    for _ in range(200):
        base = free_ports(1)[0]
        ports = [base + PORT_STRIDE * node + index for node in range(nodes) for index in range(PORTS_PER_NODE)]
        if shards > 1:
            firsts = ports[::PORTS_PER_NODE]
            own = (shard_ports(first + 2, first + 3, shard) for first in firsts for shard in range(shards))
            ports = sorted({*ports, *(port for of_shard in own for port in of_shard.values())})
        if all(map(reserve_port, ports[1:])):
            return base
    raise AssertionError("no free block of loopback ports")


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


def wait_for_exit(pids: list[int]) -> None:
    """Wait until all these processes have exited. This polls because conda-forge's Python lacks ``os.pidfd_open``."""
    wait_until(lambda: not any(map(is_running, pids)), lambda: f"still running: {list(filter(is_running, pids))}")


def is_running(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    # A process is a zombie once its main thread exits, but it holds ports and locks until its last thread does.
    return not ("State:\tZ" in status and "Threads:\t1\n" in status)


@contextlib.contextmanager
def running_cluster(
    nodes: int = 3, folder: Path | None = None, *, shards: int = 1, **settings: str
) -> Iterator[LocalCluster]:
    """Run a cluster for the duration of the block, and leave no process running."""
    with contextlib.ExitStack() as stack:
        directory = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="durable-streams-")))
        cluster = stack.enter_context(running(LocalCluster(directory, nodes, shards=shards, **settings)))
        assert isinstance(cluster, LocalCluster)
        yield cluster


@contextlib.contextmanager
def running_interactively(cluster: LocalCluster) -> Iterator[Process]:
    """Run the cluster with a standard input pipe for ``Process.write_stdin``, and leave no process running."""
    process = cluster.launch(interactive=True)
    try:
        process.wait_ready()
        yield process
    finally:
        pids = list(cluster.pids.values()) if process.ready_line else []
        if process.running:
            process.kill()
        wait_for_exit(pids)
