"""The peer handshake: both ends of a connection send their identity and validate the other's.

Addresses are reused (a pod's within seconds), node names are configured twice by mistake, and disks are wiped, copied
and restored. No payload may be accepted from the wrong node in any of these cases. This module checks the cluster ID
and the node names. At both ends, a ``PeerValidator`` callback then checks the instance ID and detects a stale data
directory.
"""

import re
from collections.abc import Callable
from enum import Enum

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.formats import MIN_FEATURE_LEVEL, encode_msgpack
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import StartupState
from durable_streams_cluster.transport.send_queue import Lane

NOT_JOINED = "this node has not joined a cluster yet"
"""Rejection text of a node that is still bootstrapping or joining. It is expected while a cluster starts."""
NOT_REGISTERED = "this node's shard has not registered yet"
"""Rejection text for a link from another shard. It is expected while a sharded deployment starts."""
# Names from untrusted peers appear in logs, so they must be short and printable.
_CLUSTER_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_NODE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_MACHINE = re.compile(r"[A-Za-z0-9._-]{0,253}")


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


class Hello(msgspec.Struct, frozen=True):
    """The body of a ``HELLO`` frame.

    Unlike other messages, a handshake may have unknown fields, because it precedes the exchange of feature levels. A
    new field needs a default, and must be safe to ignore.
    """

    identity: PeerIdentity
    target: NodeId | None = None
    """The node that the dialer expects to reach. None in the listener's response."""
    lane: Lane | None = None
    """The lane that the dialer opens. None in the listener's response."""


class RejectionReason(Enum):
    """The reason for a rejected handshake. The value is a metric label and the prefix of the error text."""

    MALFORMED = "malformed"
    CERTIFICATE = "certificate"
    """The peer's certificate is not that of a node. This reason is only logged, and never sent."""
    CLUSTER = "cluster"
    TARGET = "target"
    SELF_CONNECTION = "self_connection"
    INSTANCE_ID = "instance_id"
    DUPLICATE = "duplicate"
    """Another process of the same member is connected. If that lasts, the rejected node must stop."""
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


def encode_hello(hello: msgspec.Struct) -> bytes:
    """Encode the body of a handshake frame."""
    return encode_msgpack(hello)


def decode_hello[HelloT: msgspec.Struct](body: bytes, hello_type: type[HelloT]) -> HelloT:
    """Decode the body of a handshake frame. Raises HandshakeError."""
    try:
        return msgspec.msgpack.decode(body, type=hello_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake cannot be decoded") from error


def validate_inbound_handshake(local: PeerIdentity, accept: PeerValidator, body: bytes) -> tuple[PeerIdentity, Lane]:
    """Validate a dialer's handshake and return its identity and its lane.

    The dialer may be a member that is not in this node's membership yet.

    Raises:
        HandshakeError: The dialer must not be accepted.
    """
    hello = decode_hello(body, Hello)
    peer = _validate_identity(hello.identity)
    if not local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, NOT_JOINED)
    if peer.cluster_id != local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, f"this node belongs to cluster {local.cluster_id}")
    if hello.target != local.node:
        raise HandshakeError(RejectionReason.TARGET, f"this node is {local.node}")
    if peer.node == local.node:
        raise HandshakeError(RejectionReason.SELF_CONNECTION, f"both nodes are named {local.node}")
    if hello.lane is None:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has no valid lane")
    return _check_accepted(peer, accept), hello.lane


def validate_outbound_handshake(
    local: PeerIdentity, target: NodeId, accept: PeerValidator, body: bytes
) -> PeerIdentity:
    """Validate a listener's handshake response and return its identity.

    Raises:
        HandshakeError: The listener is not ``target``, or must not be accepted.
    """
    peer = _validate_identity(decode_hello(body, Hello).identity)
    if peer.cluster_id != local.cluster_id:
        raise HandshakeError(RejectionReason.CLUSTER, f"the peer belongs to cluster {peer.cluster_id}")
    if peer.node != target:
        raise HandshakeError(RejectionReason.TARGET, f"expected {target}, but reached {peer.node}")
    return _check_accepted(peer, accept)


def _validate_identity(peer: PeerIdentity) -> PeerIdentity:
    """Check the values of a decoded identity, and return it with its addresses in canonical form."""
    has_valid_names = is_valid_cluster_id(peer.cluster_id) and is_valid_node_name(peer.node)
    if not has_valid_names or not _MACHINE.fullmatch(peer.machine) or min(peer.instance_id, peer.max_feature_level) < 0:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has no valid identity")
    state = peer.startup_state
    if state is not None and min(state.run_id, state.term, state.last.term, state.last.index) < 0:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has an invalid startup state")
    return replace(peer, address=_parse_address(peer.address), client_address=_parse_address(peer.client_address))


def _parse_address(text: str) -> str:
    try:
        return str(parse_address(text)) if text else ""
    except ValueError as error:
        raise HandshakeError(RejectionReason.MALFORMED, "handshake has an invalid address") from error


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
