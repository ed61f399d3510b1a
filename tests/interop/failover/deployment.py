"""Three nodes for each shard, with gateways and nginx in front of them."""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx

from durable_streams_proto.slots import SlotMap
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import Environment, NetworkEnvironment
from tests.robustness.chaos.network import Network
from tests.robustness.power_loss.shim import Shim
from tests.support import nginx
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import READY_TIMEOUT_S, Server, clean_environment, wait_until

MEMBERS_PER_SHARD = 3


class Deployment:
    """The server processes of a test. The gateways and nginx listen on the loopback interface of the host."""

    def __init__(self, folder: Path, environment: Environment, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.nodes = list(environment.nodes)
        self.cluster = Cluster(self.nodes, time.monotonic)
        self.slots = SlotMap.even(self.cluster.shard_count)
        self.certificate: Path | None = None
        """The certificate of nginx, once it runs."""
        self.disks: dict[Node, Shim] = {}
        """The fault injector of each node's data directory, if the deployment runs with ``disk_faults``."""
        self._environment = environment
        self._stack = stack

    @property
    def network(self) -> Network:
        """The network. Its node indexes are positions in ``nodes``."""
        assert isinstance(self._environment, NetworkEnvironment), "the nodes do not run in network namespaces"
        return self._environment.net

    def leader(self, shard: int) -> Node:
        """Wait for a leader of the shard and return it."""
        return asyncio.run(self.cluster.leader(READY_TIMEOUT_S, shard=shard))

    def other_members(self, node: Node) -> list[Node]:
        return [member for member in self.cluster.members(node.shard) if member is not node]

    def make_leader(self, node: Node) -> None:
        """Transfer leadership to a node unless it leads already. A slow machine can cause an election at any time."""
        if self.leader(node.shard) is node:
            return
        command = [sys.executable, "-m", "durable_streams_client.cli", "admin", "transfer", node.machine]
        command += ["--target", _grpc_address(node), "--shard", str(node.shard)]
        subprocess.run(command, env=clean_environment(), check=True, timeout=READY_TIMEOUT_S)

    def start_gateways(self, count: int, targets: Sequence[Node], arguments: Sequence[str] = ()) -> list[GatewayServer]:
        addresses = [_grpc_address(node) for node in targets]
        gateways = [GatewayServer(self.folder / f"gateway-{number}", addresses, arguments) for number in range(count)]
        processes = [gateway.launch() for gateway in gateways]
        for gateway in gateways:
            self._stack.callback(gateway.kill)
        for process in processes:
            process.wait_ready()
        return gateways

    def start_nginx(self, gateways: Sequence[GatewayServer]) -> str:
        """Start nginx with the documented configuration, and return its URL."""
        directory = self.folder / "nginx"
        self.certificate = directory / nginx.CERTIFICATE
        ports = [gateway.ports["http"] for gateway in gateways]
        return self._stack.enter_context(nginx.running_nginx(directory, ports))

    def wait_until_serving(self, server: Server) -> None:
        """Wait until a node or gateway reaches all shards, which a listing needs."""

        def can_list_streams() -> bool:
            response = httpx.get(f"{server.url}/v1/stream/", timeout=READY_TIMEOUT_S, trust_env=False)
            return response.is_success

        wait_until(can_list_streams, f"{server.url} does not reach all shards")


def _grpc_address(node: Node) -> str:
    return f"{node.host}:{node.ports['grpc']}"


@contextlib.contextmanager
def running_deployment(
    folder: Path, *, shards: int = 1, namespaces: bool = False, disk_faults: bool = False, auth_file: Path | None = None
) -> Iterator[Deployment]:
    """Run the nodes, each in its own network namespace if ``namespaces`` is set, and leave no process running."""
    environment_class = NetworkEnvironment if namespaces else Environment
    reason = environment_class.unavailable_reason()
    assert not reason, reason
    environment = environment_class(folder, MEMBERS_PER_SHARD, shards)
    if auth_file is not None:
        for node in environment.nodes:
            node.extra_env["DURABLE_STREAMS_AUTH_FILE"] = str(auth_file)
    with contextlib.ExitStack() as stack:
        stack.callback(environment.tear_down)
        environment.set_up()
        deployment = Deployment(folder, environment, stack)
        if disk_faults:
            for node in deployment.nodes:
                deployment.disks[node] = Shim(node.data_dir, node.folder / "shim", journal=False)
                node.extra_env |= deployment.disks[node].environment()
        stack.callback(deployment.cluster.kill_all)
        asyncio.run(deployment.cluster.start())
        yield deployment
