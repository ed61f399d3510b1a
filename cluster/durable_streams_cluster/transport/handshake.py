"""The peer handshake: both ends of a connection send their identity and validate the other's.

Addresses are reused (a pod's within seconds), node names are configured twice by mistake, and disks are wiped, copied
and restored. No payload may be accepted from the wrong node in any of these cases. This module checks the cluster ID
and the node names. At both ends, a ``PeerValidator`` callback then checks the instance ID and detects a stale data
directory.
"""

import re
from collections.abc import Callable, Iterable
from enum import Enum

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import EntryId, StartupState
from durable_streams_cluster.replica.feature_level import MIN_FEATURE_LEVEL

HandshakeFields = tuple[tuple[str, str], ...]

CLUSTER, NODE, INSTANCE_ID, TARGET, ADDRESS = "ds-cluster", "ds-node", "ds-instance-id", "ds-target", "ds-address"
STARTUP_STATE, CLIENT_ADDRESS, LANE, FEATURE_LEVEL_KEY = "ds-life", "ds-clients", "ds-lane", "ds-level"
MACHINE = "ds-machine"
NOT_JOINED = "this node has not joined a cluster yet"
"""Rejection text of a node that is still bootstrapping or joining. It is expected while a cluster starts."""
NOT_REGISTERED = "this node's shard has not registered yet"
"""Rejection text for a link from another shard. It is expected while a sharded deployment starts."""
# Names from untrusted peers appear in logs, so they must be short and printable.
_CLUSTER_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_NODE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_MACHINE = re.compile(r"[A-Za-z0-9._-]{0,253}")
_NUMBER = re.compile(r"0|[1-9][0-9]{0,19}")


class PeerIdentity(msgspec.Struct, frozen=True):
    """The identity that a node presents in the handshake (docs/design/membership.md#handshake)."""

    cluster_id: str
    node: NodeId
    instance_id: int
    """The random ID that the data directory received when it was created."""
    address: str = ""
    """The advertised ``HOST:PORT`` of the peer listener. Empty if not advertised."""
    startup_state: StartupState | None = None
    """The Raft state that this run started with, used to detect a stale data directory. None skips that check."""
    client_address: str = ""
    """The advertised ``HOST:PORT`` of the gRPC listener for clients. Empty if not advertised."""
    max_feature_level: int = MIN_FEATURE_LEVEL
    """The highest feature level that the node's build supports."""
    machine: str = ""
    """The node's ``--machine`` setting. Empty if not advertised."""


class RejectionReason(Enum):
    """The reason for a rejected handshake. The value is a metric label and the prefix of the error text."""

    MALFORMED = "malformed"
    CLUSTER = "cluster"
    TARGET = "target"
    SELF_CONNECTION = "self_connection"
    INSTANCE_ID = "instance_id"
    STALE_DATA_DIR = "stale_data_dir"
    """The rejected node must stop using its data directory."""
    REMOVED = "removed"
    """The rejected node's removal from the cluster is committed, so it must stop acting as a member."""


class HandshakeError(Exception):
    """The peer failed the handshake. The message is shown to operators on both nodes."""

    def __init__(self, reason: RejectionReason, text: str) -> None:
        super().__init__(f"{reason.value}: {text}")
        self.reason = reason


PeerValidator = Callable[[PeerIdentity], HandshakeError | None]
"""Returns a rejection, or None to accept the peer. Called for each connection before any payload is read."""


def parse_rejection(details: str) -> tuple[RejectionReason | None, str]:
    """Split a peer's rejection into its reason and its text. The reason is None if it is unknown."""
    prefix, _, text = details.partition(": ")
    return next((reason for reason in RejectionReason if reason.value == prefix), None), text


def build_hello(identity: PeerIdentity, target: NodeId | None = None) -> HandshakeFields:
    """Return the handshake fields for ``identity``. A dialer also names the ``target`` that it expects."""
    hello: HandshakeFields = (
        (CLUSTER, identity.cluster_id),
        (NODE, identity.node),
        (INSTANCE_ID, str(identity.instance_id)),
    )
    hello = (*hello, (FEATURE_LEVEL_KEY, str(identity.max_feature_level)))
    if identity.address:
        hello = (*hello, (ADDRESS, identity.address))
    if identity.client_address:
        hello = (*hello, (CLIENT_ADDRESS, identity.client_address))
    if identity.machine:
        hello = (*hello, (MACHINE, identity.machine))
    if (state := identity.startup_state) is not None:
        hello = (*hello, (STARTUP_STATE, f"{state.run_id} {state.term} {state.last.term} {state.last.index}"))
    return hello if target is None else (*hello, (TARGET, target))


def validate_inbound_handshake(
    local: PeerIdentity, accept: PeerValidator, hello: Iterable[tuple[str, str]]
) -> PeerIdentity:
    """Validate a dialer's handshake and return its identity.

    The dialer may be a member that is not in this node's membership yet.

    Raises:
        HandshakeError: The dialer must not be accepted.
    """
    fields = dict(hello)
    peer = _parse_identity(fields)
    if not local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, NOT_JOINED)
    if peer.cluster_id != local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, f"this node belongs to cluster {local.cluster_id}")
    if fields.get(TARGET) != local.node:
        raise HandshakeError(RejectionReason.TARGET, f"this node is {local.node}")
    if peer.node == local.node:
        raise HandshakeError(RejectionReason.SELF_CONNECTION, f"both nodes are named {local.node}")
    return _check_accepted(peer, accept)


def validate_outbound_handshake(
    local: PeerIdentity, target: NodeId, accept: PeerValidator, hello: Iterable[tuple[str, str]]
) -> PeerIdentity:
    """Validate a listener's handshake response and return its identity.

    Raises:
        HandshakeError: The listener is not ``target``, or must not be accepted.
    """
    peer = _parse_identity(dict(hello))
    if peer.cluster_id != local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, f"the peer belongs to cluster {peer.cluster_id}")
    if peer.node != target:
        raise HandshakeError(RejectionReason.TARGET, f"expected {target}, but reached {peer.node}")
    return _check_accepted(peer, accept)


def _parse_identity(fields: dict[str, str]) -> PeerIdentity:
    cluster_id, node, instance_id, level = (
        fields.get(key, "") for key in (CLUSTER, NODE, INSTANCE_ID, FEATURE_LEVEL_KEY)
    )
    machine = fields.get(MACHINE, "")
    if not (
        is_valid_cluster_id(cluster_id)
        and _MACHINE.fullmatch(machine)
        and is_valid_node_name(node)
        and all(map(_NUMBER.fullmatch, (instance_id, level)))
    ):
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has no valid identity")
    address, client_address = (_parse_address(fields.get(key, "")) for key in (ADDRESS, CLIENT_ADDRESS))
    return PeerIdentity(
        cluster_id,
        NodeId(node),
        int(instance_id),
        address,
        _parse_startup_state(fields),
        client_address,
        int(level),
        machine,
    )


def _parse_address(text: str) -> str:
    try:
        return str(parse_address(text)) if text else ""
    except ValueError as error:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has an invalid address") from error


def _parse_startup_state(fields: dict[str, str]) -> StartupState | None:
    if STARTUP_STATE not in fields:
        return None
    numbers = fields[STARTUP_STATE].split(" ")
    if len(numbers) != 4 or not all(_NUMBER.fullmatch(number) for number in numbers):
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has an invalid startup state")
    run_id, term, last_term, last_index = map(int, numbers)
    return StartupState(run_id, Term(term), EntryId(Term(last_term), Index(last_index)))


def is_valid_cluster_id(name: str) -> bool:
    """Return whether ``name`` is a valid cluster ID."""
    return _CLUSTER_ID.fullmatch(name) is not None


def is_valid_node_name(name: str) -> bool:
    """Return whether ``name`` is a valid node name."""
    return _NODE.fullmatch(name) is not None


def _check_accepted(peer: PeerIdentity, accept: PeerValidator) -> PeerIdentity:
    rejection = accept(peer)
    if rejection is not None:
        raise rejection
    return peer
