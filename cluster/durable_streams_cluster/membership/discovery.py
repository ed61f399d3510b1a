"""Members that are nowhere they were known to be: asked for where this node was told that somebody listens.

A cluster whose nodes all moved while they were down would not find itself otherwise: each looks for the others where
they were. Nobody is believed for being there; who answers has to be a member.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.membership.join import Contacts
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.handshake import Accept, Identity
from durable_streams_cluster.transport.interface import Links

log = logging.getLogger(__name__)

AGAIN_S = 1.0
"""Between two rounds of questions."""


async def seek(
    told: Sequence[str],
    own: Said,
    contacts: Contacts,
    peers: Links,
    objection: Accept,
    mind: Callable[[str], None],
) -> None:
    """Return when somebody of this cluster has answered at each of the addresses ``told``, or all peers are reached.

    Args:
        told: ``HOST:PORT`` of peer listeners.
        own: what this node says of itself.
        contacts: how they are asked.
        peers: where members are dialed; gets those that are found.
        objection: why who answers is not to be spoken with, if so.
        mind: gets, after each round, that one of them is of another cluster; empty: none is.

    """
    said_so = set[str]()
    while True:
        dialed = set(peers.addresses.values())
        told = [address for address in told if parse_address(address) not in dialed]
        if not told or (dialed and all(peers.is_connected(node) for node in peers.addresses)):
            mind("")
            return
        answers = await asyncio.gather(*(_ask(address, own, contacts) for address in told))
        foreign = ""
        for address, said in zip(told, answers, strict=True):
            if said is not None and said.begun and said.cluster != own.cluster:
                foreign = (
                    f"{address}, which this node was told of, is of cluster {said.cluster}, and this one of "
                    f"{own.cluster}: whoever asks both finds other streams. Next step: end one of them, and start it "
                    "on an empty --data-dir"
                )
                if foreign not in said_so:
                    log.error(foreign)
                    said_so.add(foreign)
            if said is None or said.cluster != own.cluster or said.node == own.node or peers.is_connected(said.node):
                continue
            peer = Identity(said.cluster, said.node, said.incarnation, address)
            if objection(peer) is None:
                peers.found(peer)
        mind(foreign)
        told = [
            address
            for address, said in zip(told, answers, strict=True)
            if said is None or not said.begun or said.cluster != own.cluster
        ]
        await asyncio.sleep(AGAIN_S)


async def _ask(address: str, own: Said, contacts: Contacts) -> Said | None:
    try:
        return await contacts.introduce(address, own)
    except ConnectionError:
        return None
