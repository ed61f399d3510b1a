"""The systems that a group of rows measures. Each starts on first use, and all stop when the group is done."""

import contextlib
import dataclasses
import os
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path

from benchmarks.loadgen import tokens
from benchmarks.loadgen.histograms import Histogram
from benchmarks.loadgen.tokens import Endpoint
from benchmarks.suite.cases import Measurement, Trial
from benchmarks.systems.base import SystemUnderTest, leader_system
from benchmarks.systems.etcd import Etcd, running_etcd
from benchmarks.systems.jetstream import running_jetstream
from benchmarks.systems.redis import running_redis
from tests.support import npm
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ReferenceServer, Server, running

PEERS = ("memory", "files", "redis", "redis-replicated", "etcd", "etcd-grpc", "jetstream")
"""The other systems. Every other system name is a configuration of this server."""
JIT_WARM_UP_CHATS = 100
"""Extra load for a new reference server, so that Node.js has compiled its hot paths before the measurement."""


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """The options that apply to all rows."""

    peers: Collection[str]
    seconds: float
    """The duration of a timed trial."""
    warm_up_s: float
    """The duration of the load that precedes a trial of the token workload."""
    scale: float
    """The factor for chat counts, reader counts and data sizes."""


class Testbed:
    """Lazily started systems that share one temporary directory."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, settings: Settings) -> None:
        self._stack = stack
        self.directory = directory
        self.settings = settings
        self._servers: dict[str, SystemUnderTest] = {}

    def scaled(self, size: int) -> int:
        return max(1, round(size * self.settings.scale))

    def trials(self, names: Sequence[str], measure: Callable[[str], Measurement]) -> dict[str, Trial]:
        """Return a trial for each named system, except for peers that were not requested."""
        return {name: partial(measure, name) for name in names if name not in PEERS or name in self.settings.peers}

    def fresh(self) -> contextlib.AbstractContextManager[Testbed]:
        """Open another testbed, for a trial that needs new processes and empty data directories."""
        return open_testbed(self.directory, self.settings)

    def server(self, name: str) -> SystemUnderTest:
        """Return a Durable Streams server: ``ours``, ``cluster`` (its leader), ``gateway``, ``memory`` or ``files``."""
        if name == "cluster":
            return leader_system(self.cluster)
        if name not in self._servers:
            folder = self.directory / name
            if name == "ours":
                server = Server(folder)
            elif name == "gateway":
                server = GatewayServer(folder, self._node_targets())
            else:
                server = ReferenceServer(folder, durable={"memory": False, "files": True}[name])
            self._servers[name] = SystemUnderTest(name, self._stack.enter_context(running(server)))
        return self._servers[name]

    @cached_property
    def cluster(self) -> LocalCluster:
        return self._stack.enter_context(running_cluster(folder=self.directory / "cluster"))

    @cached_property
    def _cluster_gateway(self) -> SystemUnderTest:
        gateway = GatewayServer(self.directory / "cluster-gateway", self.cluster.targets)
        return SystemUnderTest("cluster-gateway", self._stack.enter_context(running(gateway)))

    @cached_property
    def etcd(self) -> Etcd:
        return self._stack.enter_context(running_etcd(self.directory / "etcd"))

    @cached_property
    def jetstream(self) -> list[str]:
        """The addresses of the JetStream nodes."""
        return self._stack.enter_context(running_jetstream(self.directory / "jetstream"))

    @cached_property
    def _redis(self) -> Endpoint:
        return self._stack.enter_context(running_redis(self.directory / "redis"))

    @cached_property
    def replicated_redis(self) -> Endpoint:
        return self._stack.enter_context(running_redis(self.directory / "redis-replicated", replica_count=2))

    @cached_property
    def _typescript_command(self) -> list[str]:
        workspace = self._stack.enter_context(npm.workspace(tokens.TYPESCRIPT_BACKEND))
        return [*npm.commands()[0], str(workspace / tokens.TYPESCRIPT_BACKEND.name)]

    def _add_gateway(self, nodes: Endpoint) -> Endpoint:
        """Return the cluster's endpoint with the readers at a gateway, and with the metrics of the sizing guide."""
        gateway = self._cluster_gateway
        histograms = {
            "commit_ms": Histogram(self.server("cluster").server.ops_url, "durable_streams_commit_seconds"),
            "delivery_ms": Histogram(gateway.server.ops_url, "durable_streams_delivery_seconds"),
        }
        pids = [*nodes.pids, gateway.pid]
        return dataclasses.replace(nodes, pids=pids, read_port=gateway.port, histograms=histograms)

    def _node_targets(self) -> list[str]:
        return [f"{LOOPBACK}:{self.server('ours').server.ports['grpc']}"]

    def _endpoint(self, name: str) -> Endpoint:
        match name:
            case "redis":
                return self._redis
            case "redis-replicated":
                return self.replicated_redis
            case "cluster":
                pids = self.cluster.pids
                leader_pid = pids.pop(self.cluster.leader())
                return Endpoint(self.server(name).port, [leader_pid, *pids.values()])
            case "helper":
                return dataclasses.replace(self._endpoint("ours"), backend_targets=self._node_targets())
            case "helper-cluster":
                return dataclasses.replace(self._endpoint("cluster"), backend_targets=self.cluster.targets)
            case "python":
                return self._add_gateway(self._endpoint("helper-cluster"))
            case "typescript":
                nodes = self._add_gateway(self._endpoint("cluster"))
                targets = [f"http://{LOOPBACK}:{nodes.port}/v1/stream/"]
                return dataclasses.replace(nodes, backend_targets=targets, backend_command=self._typescript_command)
            case "gateway":
                return Endpoint(self.server(name).port, [self.server(name).pid, self.server("ours").pid])
            case "read-gateway":
                gateway = self._endpoint("gateway")
                return Endpoint(self.server("ours").port, gateway.pids, read_port=gateway.port)
            case _:
                return Endpoint(self.server(name).port, [self.server(name).pid])

    def run_chats(self, name: str, chats: int, flags: Sequence[str] = ()) -> Measurement:
        """Run the token workload on a system."""
        run = partial(tokens.run_chats, chats=chats, seconds=self.settings.seconds, flags=flags)
        warm_up_s = self.settings.warm_up_s
        if name == "memory" and name not in self._servers:
            run(self._endpoint(name), chats=self.scaled(JIT_WARM_UP_CHATS), warm_up_s=warm_up_s)
        return run(self._endpoint(name), warm_up_s=warm_up_s)


@contextlib.contextmanager
def open_testbed(parent: Path, settings: Settings) -> Iterator[Testbed]:
    """Yield a testbed, then stop its systems and delete their data."""
    with tempfile.TemporaryDirectory(prefix="data-", dir=parent) as directory, contextlib.ExitStack() as stack:
        yield Testbed(stack, Path(directory), settings)
    os.sync()  # Otherwise the next trial's fsyncs would wait for this one's writeback.
