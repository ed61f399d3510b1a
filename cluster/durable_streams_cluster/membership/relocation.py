"""The addresses that a node may dial after its data directory was moved or copied.

A data directory records the peer address at which it last ran. At another address, the node is *relocated*. It cannot
tell whether it was moved or copied, and the addresses stored in a copy lead to the original deployment. It therefore
dials only its seeds, and the peers that it finds through them or that dial it, until the move is confirmed.

See docs/design/membership.md#moved-and-copied-data-directories.
"""

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.storage.identity import StoredIdentity

if TYPE_CHECKING:  # `config check` uses this module, and must not import gRPC.
    from durable_streams_cluster.transport.interface import PeerRpc


class Relocation:
    """The tracker of whether a node may use the addresses that its data directory stores.

    Args:
        previous_address: The address at which the directory last ran. Empty if the node is not relocated.
        seeds: The peer addresses in the node's configuration.

    Attributes:
        confirmed: Set once the node may dial any stored address.
    """

    def __init__(self, previous_address: str = "", seeds: Collection[str] = ()) -> None:
        self._previous_address = previous_address
        self._seeds = seeds
        self._reported: dict[NodeId, str] = {}
        self.confirmed = asyncio.Event()
        if not previous_address:
            self.confirmed.set()

    @property
    def is_pending(self) -> bool:
        """Whether the node is relocated, and the move is not confirmed yet."""
        return not self.confirmed.is_set()

    @property
    def explanation(self) -> str:
        """The reason why a relocated node does not serve, with the operator's next step."""
        return (
            f"this data directory last ran at {self._previous_address}, so it was moved or copied. Next step: if it "
            "was moved, pass the address of a member that has not moved to --join, or confirm the move with "
            f"--moved-from {self._previous_address} (with serve --shards N, pass the previous value of --peer "
            "instead). For a second deployment, restore a backup instead"
        )

    def record_peer(self, node: NodeId, address: str) -> None:
        """Allow the address of a peer that answered at a seed address or dialed this node."""
        if self.is_pending:
            self._reported[node] = address

    def may_dial(self, address: str) -> bool:
        """Return whether the node may contact ``address``."""
        return not self.is_pending or address in self._seeds or address in self._reported.values()


def is_relocated(stored_identity: StoredIdentity, address: str, moved_from: Collection[str]) -> bool:
    """Return whether the directory last ran at another address than ``address``, which ``moved_from`` does not list."""
    return stored_identity.address not in ("", address, *moved_from)


async def check_original_stopped(rpc: PeerRpc, local_info: BootstrapInfo, previous_address: str) -> None:
    """Raise ConfigError if the same member still answers at ``previous_address``."""
    try:
        info = await rpc.exchange_bootstrap_info(previous_address, local_info)
    except ConnectionError:
        return
    if info.instance_id == local_info.instance_id:
        raise ConfigError(
            f"--moved-from {previous_address}: node {info.node} still runs at that address, so this data directory is "
            "a copy. Next step: stop this node. For a second deployment, restore a backup instead"
        )
