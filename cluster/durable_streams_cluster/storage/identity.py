"""The persistent identity of a data directory: its node, instance ID and cluster.

The instance ID is generated randomly when the directory is first used. A wiped directory gets a new ID, so that peers
do not mistake it for the replica whose votes and acknowledgements were lost.

The file holds one line of JSON and one line with its CRC-32. Without the checksum, a flipped bit in a member's name
would still be valid JSON but would describe a different cluster.

See docs/design/membership.md#identity.
"""

import json
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from durable_streams_cluster.common.errors import ConfigError, CorruptData, NewerBuildRequired, StorageError
from durable_streams_cluster.common.formats import EncodedStruct, is_from_newer_build, omit_unused_fields
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member, Membership
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.data_dir import write_file_atomic
from durable_streams_cluster.storage.kv import ColumnFamily, KvView

_COMMENT: Final = "Node identity and cluster membership. Do not edit."


class StoredIdentity(EncodedStruct, frozen=True):
    """The content of the ``identity`` file. The field names are the JSON keys on disk and must not change."""

    node: NodeId
    instance_id: int
    cluster: str = ""
    """The cluster ID, or an empty string if the node has not joined a cluster."""
    initial_members: tuple[Member, ...] = ()
    """The cluster's initial members, if this node is one of them (``replica.bootstrap``)."""
    bootstrapped: bool = False
    """Whether the node has finished bootstrapping or joining, and takes part in the cluster."""

    peers: tuple[tuple[NodeId, str], ...] = ()
    """The last known names and addresses of the other members. The node contacts them if its store is corrupt."""
    address: str = ""
    """The peer address at which the directory last ran (``membership.relocation``). Empty before its first run."""
    comment: str = _COMMENT

    @property
    def initial_membership(self) -> Membership:
        """The membership before the first log entry. Empty if the node joined later and learns it from the log."""
        return Membership(self.initial_members)


_decoder = msgspec.json.Decoder(StoredIdentity)


def encode(identity: StoredIdentity) -> bytes:
    """Return the JSON line of the ``identity`` file."""
    return json.dumps(msgspec.to_builtins(omit_unused_fields(identity))).encode()


def _decode(content: bytes) -> StoredIdentity:
    """Decode and validate the JSON line of the ``identity`` file.

    Raises:
        ValueError: The content is invalid (``msgspec.DecodeError`` is a subclass).
        RecursionError: The JSON is nested too deeply.
        NewerBuildRequired: The content has an unknown field.
    """
    try:
        identity = _decoder.decode(content)
    except msgspec.ValidationError as error:
        if is_from_newer_build(error):
            raise NewerBuildRequired.describe("the node's identity", error) from error
        raise
    for instance_id in (identity.instance_id, *(member.instance_id for member in identity.initial_members)):
        if not 0 < instance_id < 2**63:
            # Omit the value: in a corrupt file it can have thousands of digits.
            raise ValueError("an instance ID is not between 1 and 2^63 - 1")
    return identity


def read_recovered_identity(kv: KvView, stored_identity: StoredIdentity) -> StoredIdentity | None:
    """Return the new identity of a store whose unsafe recovery has not yet updated the ``identity`` file.

    Unsafe recovery first writes the new identity to the store in one atomic batch, and then updates the file. The batch
    is the commit point: after a crash between the two, the file must be brought in line with the store.

    Args:
        kv: The store.
        stored_identity: The current content of the ``identity`` file.

    Returns:
        The identity to write to the file, or None if no update is pending.

    Raises:
        CorruptData: The identity in the store cannot be decoded.
    """
    content = kv.get(ColumnFamily.LOG, keys.RECOVERED_IDENTITY)
    if content is None or kv.get(ColumnFamily.LOG, keys.INSTANCE_ID) == stored_identity.instance_id.to_bytes(8, "big"):
        return None
    try:
        identity = _decode(content)
    except (ValueError, RecursionError) as error:
        raise CorruptData(f"cannot decode the identity written by unsafe recovery: {error}") from error
    return identity if kv.get(ColumnFamily.LOG, keys.INSTANCE_ID) == identity.instance_id.to_bytes(8, "big") else None


def _checksum_line(text: bytes) -> bytes:
    """Return the checksum line that follows ``text`` in the file."""
    return b"%08x\n" % zlib.crc32(text)


def _verify_checksum(text: bytes, checksum: bytes) -> None:
    """Raise ``ValueError`` if the checksum line is present and does not match ``text``."""
    if checksum and checksum != _checksum_line(text):
        raise ValueError("checksum mismatch")


class IdentityFile:
    """The ``identity`` file of a data directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "identity"

    def read(self) -> StoredIdentity | None:
        """Return the stored identity, or None if the directory is new.

        Raises:
            CorruptData: The file is corrupt.
            StorageError: The file cannot be read, has no checksum, or has the format of a newer build.
        """
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageError(f"cannot read {self._path}: {error}") from error
        text, _, checksum = content.partition(b"\n")
        try:
            _verify_checksum(text, checksum)
            identity = _decode(text)
        except NewerBuildRequired:
            if checksum:
                raise
        except (ValueError, RecursionError) as error:
            raise CorruptData(
                f"{self._path} is corrupt: {error}. Nothing was changed. Next step: restore the file or, in a cluster, "
                "start the node on a new --data-dir, so that it rejoins"
            ) from error
        if not checksum:
            raise StorageError(
                f"{self._path} has no checksum: it was truncated or written by an unreleased build. Nothing was "
                "changed. Next step: restore the file or, in a cluster, start the node on a new --data-dir"
            )
        return identity

    def write(self, identity: StoredIdentity) -> None:
        """Write the file atomically and durably.

        Raises:
            StorageError: The file cannot be written.
        """
        try:
            text = encode(identity)
            write_file_atomic(self._path, text + b"\n" + _checksum_line(text))
        except OSError as error:
            raise StorageError(f"cannot write {self._path}: {error}") from error

    def open(self, node: NodeId, random_bits: Callable[[int], int]) -> StoredIdentity:
        """Return the stored identity. In a new directory, first generate an instance ID and persist it.

        Args:
            node: The name of this node.
            random_bits: Returns a random integer with the given number of bits.

        Raises:
            ConfigError: The directory belongs to another node.
            CorruptData: The file is corrupt.
            StorageError: The file cannot be read or written.
        """
        identity = self.read_for_node(node)
        if identity is None:
            identity = StoredIdentity(node, random_bits(63) or 1)
            self.write(identity)
        return identity

    def read_for_node(self, node: NodeId) -> StoredIdentity | None:
        """Return the stored identity like ``read``, but raise ``ConfigError`` if it belongs to another node."""
        identity = self.read()
        if identity is not None and identity.node != node:
            raise ConfigError(f"{self._path.parent} belongs to node {identity.node}, but this node is {node} (--node)")
        return identity
