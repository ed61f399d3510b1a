"""Rediscover members whose addresses have changed, through the seed addresses that the node was started with.

Without this, a cluster whose nodes all moved while they were down would never reconnect. A node that answers at a seed
address is trusted only if it passes the usual peer checks.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.handshake import Accept, Identity
from durable_streams_cluster.transport.interface import Links, PeerRpc

log = logging.getLogger(__name__)

RETRY_S = 1.0
"""Pause between two rounds of probes."""


async def rediscover_members(
    seeds: Sequence[str],
    *,
    own: Said,
    rpc: PeerRpc,
    transport: Links,
    accept: Accept,
    on_conflict: Callable[[str], None],
) -> None:
    """Probe ``seeds`` until a node of this cluster has answered at each, or all peers are connected.

    Args:
        seeds: ``HOST:PORT`` of peer listeners.
        own: This node's bootstrap information.
        rpc: Sends the probes.
        transport: Receives the members that are found.
        accept: Decides whether a node that answers is trusted.
        on_conflict: Called after each round with an explanation if a seed belongs to another cluster, else with "".
    """
    logged = set[str]()
    while True:
        dialed = set(transport.addresses.values())
        seeds = [address for address in seeds if parse_address(address) not in dialed]
        if not seeds or (dialed and all(transport.is_connected(node) for node in transport.addresses)):
            on_conflict("")
            return
        answers = await asyncio.gather(*(_ask(address, own, rpc) for address in seeds))
        conflict = ""
        for address, said in zip(seeds, answers, strict=True):
            if said is not None and said.begun and said.cluster != own.cluster:
                conflict = (
                    f"seed address {address} belongs to cluster {said.cluster}, but this node belongs to cluster "
                    f"{own.cluster}, so clients that use both see different streams. Next step: stop one of the two "
                    "nodes and restart it with an empty --data-dir"
                )
                if conflict not in logged:
                    log.error("seed address belongs to another cluster", extra={"fields": {"error": conflict}})
                    logged.add(conflict)
            if (
                said is None
                or said.cluster != own.cluster
                or said.node == own.node
                or transport.is_connected(said.node)
            ):
                continue
            peer = Identity(said.cluster, said.node, said.incarnation, address)
            if accept(peer) is None:
                transport.found(peer)
        on_conflict(conflict)
        seeds = [
            address
            for address, said in zip(seeds, answers, strict=True)
            if said is None or not said.begun or said.cluster != own.cluster
        ]
        await asyncio.sleep(RETRY_S)


async def _ask(address: str, own: Said, rpc: PeerRpc) -> Said | None:
    try:
        return await rpc.introduce(address, own)
    except ConnectionError:
        return None
