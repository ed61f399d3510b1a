"""The peer handshake: both ends of a connection send their identity and validate the other's.

Addresses are reused (a pod's within seconds), node names are configured twice by mistake, and disks are wiped, copied
and restored. No payload may be accepted from the wrong node in any of these cases. This module checks the cluster ID
and the node names. At both ends, an ``Accept`` callback then checks the instance ID and detects a stale data directory.
"""

import re
from collections.abc import Callable, Iterable
from enum import Enum

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import Begun, EntryId
from durable_streams_cluster.replica.feature_level import MIN_FEATURE_LEVEL

Words = tuple[tuple[str, str], ...]

CLUSTER, NODE, INCARNATION, TARGET, ADDRESS = "ds-cluster", "ds-node", "ds-incarnation", "ds-target", "ds-address"
LIFE, CLIENTS, LANE, LEVEL = "ds-life", "ds-clients", "ds-lane", "ds-level"
NOT_JOINED = "this node has not joined a cluster yet"
"""Rejection text of a node that is still bootstrapping or joining. It is expected while a cluster starts."""
# Names from untrusted peers appear in logs, so they must be short and printable.
_CLUSTER_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_NODE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_NUMBER = re.compile(r"0|[1-9][0-9]{0,19}")


class Identity(msgspec.Struct, frozen=True):
    """The identity that a node presents in the handshake (DESIGN.md §3, Identity)."""

    cluster_id: str
    node: NodeId
    incarnation: int
    """The random ID that the data directory received when it was created."""
    address: str = ""
    """The advertised ``HOST:PORT`` of the peer listener. Empty if not advertised."""
    begun: Begun | None = None
    """The Raft state that this run started with, used to detect a stale data directory. None skips that check."""
    clients: str = ""
    """The advertised ``HOST:PORT`` of the gRPC listener for clients. Empty if not advertised."""
    level: int = MIN_FEATURE_LEVEL
    """The highest feature level that the node's build supports."""


class Reason(Enum):
    """The reason for a rejected handshake. The value is a metric label and the prefix of the error text."""

    MALFORMED = "malformed"
    CLUSTER = "cluster"
    TARGET = "target"
    ITSELF = "self_connection"
    INCARNATION = "instance_id"
    IMAGE = "stale_data_dir"
    """The rejected node must stop using its data directory."""
    REMOVED = "removed"
    """The rejected node's removal from the cluster is committed, so it must stop acting as a member."""


class Refused(Exception):
    """The peer failed the handshake. The message is shown to operators on both nodes."""

    def __init__(self, reason: Reason, text: str) -> None:
        super().__init__(f"{reason.value}: {text}")
        self.reason = reason


Accept = Callable[[Identity], Refused | None]
"""Returns a rejection, or None to accept the peer. Called for each connection before any payload is read."""


def reason_in(details: str) -> tuple[Reason | None, str]:
    """Split a peer's rejection into its reason and its text. The reason is None if it is unknown."""
    word, _, text = details.partition(": ")
    return next((each for each in Reason if each.value == word), None), text


def introduce(identity: Identity, target: NodeId | None = None) -> Words:
    """Return the handshake fields for ``identity``. A dialer also names the ``target`` that it expects."""
    said: Words = (CLUSTER, identity.cluster_id), (NODE, identity.node), (INCARNATION, str(identity.incarnation))
    said = (*said, (LEVEL, str(identity.level)))
    if identity.address:
        said = (*said, (ADDRESS, identity.address))
    if identity.clients:
        said = (*said, (CLIENTS, identity.clients))
    if (begun := identity.begun) is not None:
        said = (*said, (LIFE, f"{begun.life} {begun.term} {begun.last.term} {begun.last.index}"))
    return said if target is None else (*said, (TARGET, target))


def judge_dialer(own: Identity, accept: Accept, said: Iterable[tuple[str, str]]) -> Identity:
    """Validate a dialer's handshake and return its identity.

    The dialer may be a member that is not in this node's membership yet.

    Raises:
        Refused: The dialer must not be accepted.
    """
    fields = dict(said)
    peer = _identity(fields)
    if not own.cluster_id:
        raise Refused(Reason.CLUSTER, NOT_JOINED)
    if peer.cluster_id != own.cluster_id:
        raise Refused(Reason.CLUSTER, f"this node belongs to cluster {own.cluster_id}")
    if fields.get(TARGET) != own.node:
        raise Refused(Reason.TARGET, f"this node is {own.node}")
    if peer.node == own.node:
        raise Refused(Reason.ITSELF, f"both nodes are named {own.node}")
    return _accepted(peer, accept)


def judge_listener(own: Identity, target: NodeId, accept: Accept, said: Iterable[tuple[str, str]]) -> Identity:
    """Validate a listener's handshake response and return its identity.

    Raises:
        Refused: The listener is not ``target``, or must not be accepted.
    """
    peer = _identity(dict(said))
    if peer.cluster_id != own.cluster_id:
        raise Refused(Reason.CLUSTER, f"the peer belongs to cluster {peer.cluster_id}")
    if peer.node != target:
        raise Refused(Reason.TARGET, f"expected {target}, but reached {peer.node}")
    return _accepted(peer, accept)


def _identity(fields: dict[str, str]) -> Identity:
    cluster_id, node, incarnation, level = (fields.get(key, "") for key in (CLUSTER, NODE, INCARNATION, LEVEL))
    if not (is_cluster(cluster_id) and is_node(node) and all(map(_NUMBER.fullmatch, (incarnation, level)))):
        raise Refused(Reason.MALFORMED, "handshake has no valid identity")
    address, clients = (_address(fields.get(key, "")) for key in (ADDRESS, CLIENTS))
    return Identity(cluster_id, NodeId(node), int(incarnation), address, _begun(fields), clients, int(level))


def _address(text: str) -> str:
    try:
        return str(parse_address(text)) if text else ""
    except ValueError as error:
        raise Refused(Reason.MALFORMED, "handshake has an invalid address") from error


def _begun(fields: dict[str, str]) -> Begun | None:
    if LIFE not in fields:
        return None
    numbers = fields[LIFE].split(" ")
    if len(numbers) != 4 or not all(_NUMBER.fullmatch(each) for each in numbers):
        raise Refused(Reason.MALFORMED, "handshake has an invalid startup state")
    life, term, last_term, last = map(int, numbers)
    return Begun(life, Term(term), EntryId(Term(last_term), Index(last)))


def is_cluster(name: str) -> bool:
    """Return whether ``name`` is a valid cluster ID."""
    return _CLUSTER_ID.fullmatch(name) is not None


def is_node(name: str) -> bool:
    """Return whether ``name`` is a valid node name."""
    return _NODE.fullmatch(name) is not None


def _accepted(peer: Identity, accept: Accept) -> Identity:
    refusal = accept(peer)
    if refusal is not None:
        raise refusal
    return peer
