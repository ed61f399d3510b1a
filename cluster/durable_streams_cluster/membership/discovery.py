"""Rediscover members whose addresses have changed, through the seed addresses that the node was started with.

Without this, a cluster whose nodes all moved while they were down would never reconnect. A node that answers at a seed
address is trusted only if it passes the same validation as any peer connection.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.handshake import PeerIdentity, PeerValidator
from durable_streams_cluster.transport.interface import PeerRpc, PeerTransport

log = logging.getLogger(__name__)

RETRY_INTERVAL_S = 1.0
"""Pause between two rounds of probes."""


async def rediscover_members(
    seeds: Sequence[str],
    *,
    local_info: BootstrapInfo,
    rpc: PeerRpc,
    transport: PeerTransport,
    accept: PeerValidator,
    on_conflict: Callable[[str], None],
    is_relocated: bool = False,
) -> None:
    """Probe ``seeds`` until a node of this cluster has answered at each, or all peers are connected.

    Args:
        seeds: ``HOST:PORT`` of peer listeners.
        local_info: This node's bootstrap information.
        rpc: Sends the probes.
        transport: The peer transport, to which discovered members are added.
        accept: Validates a node that answers. Returns the reason to reject it, or None to accept it.
        on_conflict: Called after each round with an explanation if a seed belongs to another cluster, else with "".
        is_relocated: Whether the transport dials only some members, so that all seeds must be probed.
    """
    logged = set[str]()
    while True:
        dialed = set(transport.addresses.values())
        seeds = [address for address in seeds if parse_address(address) not in dialed]
        is_fully_connected = dialed and all(transport.is_connected(node) for node in transport.addresses)
        if not seeds or (is_fully_connected and not is_relocated):
            on_conflict("")
            return
        responses = await asyncio.gather(*(_probe(address, local_info, rpc) for address in seeds))
        conflict = ""
        for address, info in zip(seeds, responses, strict=True):
            if info is not None and info.bootstrapped and info.cluster != local_info.cluster:
                conflict = (
                    f"seed address {address} belongs to cluster {info.cluster}, but this node belongs to cluster "
                    f"{local_info.cluster}, so clients that use both see different streams. Next step: stop one of "
                    "the two nodes, keep its data directory, and restart it with a new --data-dir"
                )
                if conflict not in logged:
                    log.error("seed address belongs to another cluster", extra={"fields": {"error": conflict}})
                    logged.add(conflict)
            if (
                info is None
                or info.cluster != local_info.cluster
                or info.node == local_info.node
                or transport.is_connected(info.node)
            ):
                continue
            peer = PeerIdentity(info.cluster, info.node, info.instance_id, address)
            if accept(peer) is None:
                transport.add_discovered_peer(peer)
        on_conflict(conflict)
        seeds = [
            address
            for address, info in zip(seeds, responses, strict=True)
            if info is None or not info.bootstrapped or info.cluster != local_info.cluster
        ]
        await asyncio.sleep(RETRY_INTERVAL_S)


async def _probe(address: str, local_info: BootstrapInfo, rpc: PeerRpc) -> BootstrapInfo | None:
    try:
        return await rpc.exchange_bootstrap_info(address, local_info)
    except ConnectionError:
        return None
