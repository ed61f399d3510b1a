"""The layout of a local cluster: each node's name, ports, directory and arguments."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MAX_SHARDS
from durable_streams_cluster.config.host import shard_ports
from durable_streams_cluster.config.schema import LISTENERS
from durable_streams_proto.slots import SHARD_PORT_STRIDE

LOOPBACK = "127.0.0.1"
PORT_STRIDE = 10
"""The distance between the first ports of consecutive nodes."""
SIZE_LABELS: Mapping[int, str] = {1: "one node", 3: "three nodes", 5: "five nodes"}


@dataclass(frozen=True, slots=True)
class LocalNode:
    """One node of a local cluster, or with ``shard`` the process that serves one of its shards."""

    name: NodeId
    first_port: int
    data_dir: str
    shard: int | None = None
    has_tls: bool = False

    @property
    def label(self) -> str:
        """The name in the terminal: ``n1``, or ``n1/s2`` for the process of shard 2."""
        return self.name if self.shard is None else f"{self.name}/s{self.shard}"

    def address(self, listener: str) -> str:
        """Return ``HOST:PORT`` of one of the ``LISTENERS``."""
        return f"{LOOPBACK}:{self.port(listener)}"

    def port(self, listener: str) -> int:
        """Return the port of one of the ``LISTENERS``. For a shard, ``grpc`` is its own port, not the shared one."""
        ports = {name: port for port, name in enumerate(LISTENERS, self.first_port)}
        if self.shard is not None:
            ports |= shard_ports(ports["peer"], ports["ops"], self.shard)
        return ports[listener]

    @property
    def url(self) -> str:
        """The base URL of the node's HTTP listener."""
        return f"{'https' if self.has_tls else 'http'}://{self.address('http')}"


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """The layout of a local cluster."""

    data_dir: str
    nodes: tuple[LocalNode, ...]
    shards: int = 1

    @property
    def groups(self) -> tuple[tuple[LocalNode, ...], ...]:
        """The processes of each shard, in node order."""
        if self.shards == 1:
            return (self.nodes,)
        return tuple(tuple(replace(node, shard=shard) for node in self.nodes) for shard in range(self.shards))

    @property
    def processes(self) -> tuple[LocalNode, ...]:
        """All processes, ordered by node and then by shard."""
        return tuple(process for of_node in zip(*self.groups, strict=True) for process in of_node)

    @property
    def quorum(self) -> int:
        """The quorum size: the number of nodes that must be running to commit a write."""
        return len(self.nodes) // 2 + 1

    def arguments(self, node: LocalNode) -> tuple[str, ...]:
        """Return the ``durable-streams`` arguments that run ``node``."""
        members = ",".join(f"{member.name}={member.address('peer')}" for member in self.nodes)
        host = replace(node, shard=None)
        addresses = [argument for listener in LISTENERS for argument in (f"--{listener}", host.address(listener))]
        return (
            *("serve", "--node", node.name, "--data-dir", node.data_dir),
            *addresses,
            *("--initial-cluster", members),
            # This takes the place of the supervisor of ``serve --shards``, so that a process that exits stays down.
            *(() if node.shard is None else ("--shards", str(self.shards), "--worker", str(node.shard))),
        )


def plan_cluster(count: int, data_dir: str, base_port: int, shards: int = 1) -> ClusterPlan:
    """Lay out ``count`` nodes with ``shards`` shards.

    Node i (from 0) gets four consecutive ports starting at ``base_port + 10 * i``, and the directory ``n<i+1>`` in
    ``data_dir``. Its shards derive their ports and directories from those, as in ``serve --shards``.

    Raises:
        ConfigError: The size or shard count is unsupported, a port is out of range, or ``data_dir`` is empty.
    """
    if count not in SIZE_LABELS:
        raise ConfigError(f"--nodes {count}: {_explain_unsupported_size(count)}; use 1, 3 or 5")
    last_port = base_port + PORT_STRIDE * (count - 1) + len(LISTENERS) - 1
    if not 1 <= shards <= MAX_SHARDS:
        raise ConfigError(f"--shards {shards}: must be from 1 to {MAX_SHARDS}")
    if shards > 1:
        last_port += 1 + SHARD_PORT_STRIDE * (shards - 1)  # A shard's own gRPC port follows its ops port.
    if base_port < 1 or last_port > 65535:
        raise ConfigError(
            f"--base-port {base_port}: {SIZE_LABELS[count]} would use ports {base_port} to {last_port}, "
            "but ports must be from 1 to 65535"
        )
    if not data_dir:
        raise ConfigError("--data-dir: must not be empty")
    names = [NodeId(f"n{index}") for index in range(1, count + 1)]
    return ClusterPlan(
        data_dir,
        tuple(
            LocalNode(name, base_port + PORT_STRIDE * index, f"{data_dir.rstrip('/')}/{name}")
            for index, name in enumerate(names)
        ),
        shards,
    )


def _explain_unsupported_size(count: int) -> str:
    if count < 1:
        return "a cluster needs at least one node"
    if count % 2 == 0:
        odd_size = count - 1
        tolerated = (count - 1) // 2
        failures = f"{tolerated} failure" if tolerated == 1 else f"{tolerated} failures"
        return (
            f"an even size adds no fault tolerance: the quorum of {count} is {count // 2 + 1}, so it tolerates "
            f"{failures}, the same as a cluster of {odd_size}"
        )
    return "every node stores all data, so more than five nodes only slow the cluster down"
