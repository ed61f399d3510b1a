"""The division of one host's configuration among the processes of its shards, for ``serve --shards N``.

The processes share the ``http`` and ``grpc`` addresses. Each has its own data subdirectory and its own gRPC, peer and
ops ports. All hosts apply the same rule, so a process finds the other members of its shard from the hosts' addresses.
"""

from dataclasses import replace

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import MIB, MIN_CONNECTIONS, MemoryShares
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address
from durable_streams_proto.slots import SHARD_PORT_STRIDE

_GRPC_AFTER_PEER = 2
"""The distance from a shard's peer port to its own gRPC port. By default, the ops port lies between them."""
_MAX_PORT = 65535


def shard_ports(peer_port: int, ops_port: int, shard: int) -> dict[str, int]:
    """Return the ports that only the process of ``shard`` uses, given those of its host. An ops port of 0 stays 0."""
    offset = SHARD_PORT_STRIDE * shard
    return {
        "grpc": peer_port + _GRPC_AFTER_PEER + offset,
        "peer": peer_port + offset,
        "ops": ops_port + offset if ops_port else 0,
    }


def shard_config(host: Config, shard: int, data_dir: str) -> Config:
    """Return the configuration of the process that serves ``shard`` on a host, with its data in ``data_dir``.

    Raises:
        ConfigError: The ports of the host's shards are invalid or overlap, or its memory budget is too small.
    """
    _check_ports(host)
    listen = host.listen
    limits = host.limits
    ports = shard_ports(listen.peer.port, listen.ops.port, shard)

    def shard_peer(host_peer: Address) -> Address:
        return replace(host_peer, port=shard_ports(host_peer.port, 0, shard)["peer"])

    # Shard 0 uses the peer addresses of the hosts unchanged.
    directory = (
        host.directory
        or tuple(member.peer for member in host.initial_cluster)
        or (*host.join, Address(host.advertise, listen.peer.port))
    )
    values = host.values.override(
        {
            "shard": shard,
            "data-dir": data_dir,
            **{name: replace(getattr(listen, name), port=port) for name, port in ports.items()},
            "initial-cluster": ",".join(f"{member.node}={shard_peer(member.peer)}" for member in host.initial_cluster),
            "join": ",".join(str(shard_peer(seed)) for seed in host.join),
            "moved-from": ",".join(str(shard_peer(address)) for address in host.moved_from),
            "directory": ",".join(map(str, directory)) if shard else "",
            "memory-budget": _divide_memory(host),
            "max-connections": max(limits.max_connections // host.shards, MIN_CONNECTIONS),
            "max-unauthenticated-connections": -(-limits.max_unauthenticated_connections // host.shards),
        },
        f"derived for shard {shard} of {host.shards}",
    )
    config = Config.from_values(values)
    return replace(
        config,
        listen=replace(config.listen, shared_grpc=listen.grpc),
        limits=replace(config.limits, stores_per_disk=host.shards),
        warnings=(),  # The supervising process logs them once.
    )


def _check_ports(host: Config) -> None:
    listen = host.listen
    reject = host.values.reject
    if not listen.peer.port:
        reject("peer", "port 0 cannot be used with --shards, because the shards' ports derive from it")
    users = {listen.http: "--http", listen.grpc: "--grpc"}
    for shard in range(host.shards):
        for name, port in shard_ports(listen.peer.port, listen.ops.port, shard).items():
            address = replace(getattr(listen, name), port=port)
            user = f"the {name} listener of shard {shard}"
            key = "ops" if name == "ops" else "peer"
            if port > _MAX_PORT:
                reject(key, f"{user} would use port {port}, but the maximum is {_MAX_PORT}; choose a lower port")
            if port and users.setdefault(address, user) != user:
                reject(key, f"{user} would use {address}, which {users[address]} uses; choose another port")
    for seed in (*(member.peer for member in host.initial_cluster), *host.join, *host.moved_from):
        if max(shard_ports(seed.port, 0, host.shards - 1).values()) > _MAX_PORT:
            raise ConfigError(f"the peer port of {seed} is too high for {host.shards} shards; check that address")


def _divide_memory(host: Config) -> int:
    """Return the memory budget of each shard, in bytes. The default budget grows if its shares would be too small."""
    share = host.limits.memory_budget // host.shards
    minimum = MemoryShares.min_budget(host.limits.max_append_bytes)
    if share < minimum and host.values.source("memory-budget") != "default":
        required_mib = -(-minimum * host.shards // MIB)
        host.values.reject(
            "memory-budget",
            f"{host.shards} shards divide this budget, and each needs {minimum} bytes; raise it to {required_mib}MiB, "
            "or lower --max-append-bytes",
        )
    return max(share, minimum)
