"""Unsafe recovery: force a new cluster from one data directory after permanent quorum loss.

Writes that only other members stored are lost, even if they were acknowledged. The directory therefore becomes a new
single-node cluster with a new cluster ID, which rejects returning members of the old cluster.

The recovery point is the last entry known to be committed. Later entries in the log are retained and applied, but the
old cluster may have committed different entries at those indexes. All offsets after the recovery point therefore belong
to a new generation (docs/design/consistency.md#offsets-and-generations).

Counter-example without a new generation: leader n1 stores an append that ends at offset 1_150, and is partitioned
before n2 and n3 receive it. They elect n2, commit a different append of the same length, and return 1_150 to the
client. Then their disks are lost. If n1 committed its own append in the same generation, 1_150 would refer to different
bytes than those acknowledged to the client.
"""

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryId, EntryKind, HardState, Member, Membership
from durable_streams_cluster.raft.membership import MAX_REMOVED_IDS, decode
from durable_streams_cluster.raft.messages import entry_crc
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.raft_log import RaftLogStore
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.streams.recovery import RestorePoint, recover_group, restore_group

# Inspecting data directories


class LogSummary(msgspec.Struct, frozen=True):
    """Summary of the Raft state in an intact store."""

    term: Term
    """The term in the hard state."""
    last: EntryId
    """The last entry in the log."""
    applied: EntryId
    """The last applied entry, which is known to be committed."""
    membership: Membership
    """The effective membership, which may be uncommitted."""
    shard_count: int = 1
    """The number of shards in the deployment."""


class DataDirInfo(msgspec.Struct, frozen=True):
    """The result of inspecting a data directory."""

    directory: str
    node: NodeId = NodeId("")
    """The node name; empty if it cannot be read."""
    instance_id: int = 0
    cluster: str = ""
    """The cluster ID; empty if the node never joined a cluster or the ID cannot be read."""
    summary: LogSummary | None = None
    """None if the directory is corrupt or was never used."""
    corruption: str = ""
    """A description of the corruption that makes the directory unusable; empty if there is none."""
    objects: tuple[ObjectRow, ...] = ()
    """The live objects that the applied state has in the bucket."""


def inspect_log(kv: KvView, initial_membership: Membership) -> LogSummary:
    """Read the entire log to detect corruption, and return a summary.

    Args:
        kv: The store.
        initial_membership: The membership to assume if the store contains none.

    Raises:
        CorruptData: An entry is corrupt or missing.
        NewerBuildRequired: An entry needs a newer build.
    """
    log = RaftLogStore(kv)
    store = StreamStore(kv)
    applied = EntryId(Term(store.applied.term), Index(store.applied.index))
    membership = store.membership() or initial_membership
    last = applied
    expected = log.first
    for entry in _scan_entries(kv, Index(0)):
        if entry.index != expected or (entry.index > last.index + 1 and entry.index > applied.index):
            raise CorruptData(f"the log has a gap: expected entry {expected}, found entry {entry.index}")
        if entry.feature_level > FEATURE_LEVEL:
            raise NewerBuildRequired(
                f"log entry {entry.index} needs feature level {entry.feature_level}, but this build supports "
                f"{FEATURE_LEVEL}: use the build that wrote it"
            )
        expected = Index(expected + 1)
        if entry.index > applied.index:
            last = EntryId(entry.term, entry.index)
            if entry.kind is EntryKind.MEMBERSHIP:
                membership = _decode_membership(entry)
    return LogSummary(log.hard_state().term, last, applied, membership, store.group_state().shard_count)


def _decode_membership(entry: Entry) -> Membership:
    try:
        return decode(entry.data)
    except ValueError as error:
        raise CorruptData(f"cannot decode the membership in log entry {entry.index}: {error}") from error


def verify_data(kv: KvView) -> None:
    """Read all stream data to detect corruption. Raises ``CorruptData`` if there is any."""
    for _ in kv.scan(ColumnFamily.DATA, b"", b"\xff"):
        pass


def _scan_entries(kv: KvView, after: Index) -> Iterator[Entry]:
    for key, value in kv.scan(ColumnFamily.LOG, keys.entry(after + 1), keys.entry(keys.MAX_U64)):
        yield codecs.decode_entry(keys.entry_index(key), value)


# Choosing the source directory


class RecoveryPlan(msgspec.Struct, frozen=True):
    """The recovery decision for a set of data directories, with messages for the operator."""

    source: DataDirInfo | None
    """The directory to recover from, or None if recovery is rejected. ``rejection`` then gives the reason."""
    rejection: str = ""
    possible_losses: tuple[str, ...] = ()
    """Descriptions of the data that may be lost."""


def plan_recovery(directories: Sequence[DataDirInfo], requested: str | None = None) -> RecoveryPlan:
    """Choose the directory to recover from: ``requested``, or else the one with the most up-to-date log."""
    intact = [info for info in directories if info.summary is not None]
    if rejection := _check_same_cluster(directories) or _check_usable(directories, intact):
        return RecoveryPlan(None, rejection)
    best = max(intact, key=_log_position)
    assert best.summary is not None
    voters = best.summary.membership.voters
    intact_voters = [info.node for info in intact if _is_voter(info, best.summary.membership)]
    if is_majority(intact_voters, voters):
        return RecoveryPlan(
            None,
            f"{_format_names(intact_voters)} {_is_or_are(intact_voters)} intact, which is a majority of the voters "
            f"({_format_names(voters)}), so no recovery is needed. "
            "Next step: start these nodes. A corrupt node then restores itself from them. "
            "To replace a lost node, start an empty one under its name with --join. "
            "If a directory is an older copy, see docs/operations/disaster-recovery.md#restore-a-volume-snapshot first",
        )
    if best.summary.last.index == 0:
        return RecoveryPlan(None, "the intact directories are empty, so there is nothing to recover")
    source = best if requested is None else next((info for info in directories if info.directory == requested), None)
    if source is None:
        return RecoveryPlan(None, f"--from {requested} is not one of the given directories")
    if source.summary is None:
        return RecoveryPlan(None, f"cannot recover from {source.directory} because it is corrupt: {source.corruption}")
    return RecoveryPlan(source, "", tuple(_describe_losses(source, source.summary, best, directories, intact_voters)))


def _log_position(info: DataDirInfo) -> tuple[int, int]:
    """Return the sort key for how up to date a log is: its last term, then its last index (thesis 3.6.1)."""
    assert info.summary is not None
    return info.summary.last.term, info.summary.last.index


def _is_voter(info: DataDirInfo, membership: Membership) -> bool:
    member = membership.member(info.node)
    return member is not None and member.is_voter and member.instance_id in (0, info.instance_id)


def _check_same_cluster(directories: Sequence[DataDirInfo]) -> str:
    """Return an error message if the directories are from different clusters or are copies, otherwise ""."""
    clusters = {info.cluster: info for info in directories if info.cluster}
    if len(clusters) > 1:
        listing = ", ".join(f"{info.directory} belongs to {name}" for name, info in sorted(clusters.items()))
        return f"the directories belong to different clusters: {listing}. Next step: pass only those of one cluster"
    by_instance_id: dict[int, DataDirInfo] = {}
    for info in directories:
        if info.instance_id and (other := by_instance_id.setdefault(info.instance_id, info)) is not info:
            return f"{other.directory} and {info.directory} are copies of one directory. Next step: pass only one"
    return ""


def _check_usable(directories: Sequence[DataDirInfo], intact: Sequence[DataDirInfo]) -> str:
    for info in directories:
        if not info.cluster and not info.corruption:
            return f"{info.directory} does not belong to a cluster. Next step: omit it"
    if not intact:
        return (
            "no directory is intact, so recovery is impossible; nothing was changed. Next step: keep the directories, "
            "and restore a copy of one from before the corruption"
        )
    return ""


def _describe_losses(
    source: DataDirInfo,
    summary: LogSummary,
    best: DataDirInfo,
    directories: Sequence[DataDirInfo],
    intact_voters: Sequence[NodeId],
) -> Iterator[str]:
    missing = [node for node in summary.membership.voters if node not in intact_voters]
    yield (
        f"{_format_names(missing)} may have stored and acknowledged writes after entry {summary.last.index} of term "
        f"{summary.last.term}, the last entry in {source.directory}; any such writes are permanently lost"
    )
    omitted = [node for node in missing if not any(info.node == node for info in directories)]
    if omitted:
        names = _format_names(omitted)
        yield f"no directory was given for {names}; if one still exists, pass it too, as it may be newer"
    if best.summary is not None and _log_position(best) > _log_position(source):
        yield (
            f"{best.directory} has a newer log (entry {best.summary.last.index} of term {best.summary.last.term}) "
            "but was not chosen; writes that exist only there are lost"
        )
    if summary.last.index > summary.applied.index:
        yield (
            f"entries {summary.applied.index + 1} to {summary.last.index} are not known to be committed; they are "
            "retained, but their appends get new offsets, which differ from any that clients received"
        )
    yield "reads at an offset of lost data return 410; any lost creation, deletion or closure of a stream is undone"


def _format_names(nodes: Sequence[str]) -> str:
    return ", ".join(nodes[:-1]) + (" and " if len(nodes) > 1 else "") + nodes[-1] if nodes else "no node"


def _is_or_are(nodes: Sequence[str]) -> str:
    return "is" if len(nodes) == 1 else "are"


# Forcing a new cluster


def force_new_cluster(
    kv: KvView, summary: LogSummary, member: Member, random_offset: int, restore_point: RestorePoint | None = None
) -> WriteBatch:
    """Return the batch that atomically converts a store into that of a new single-node cluster.

    The applied state is treated like an installed snapshot, and the log up to it is deleted. A node that joins later
    therefore receives a snapshot, which carries the lower bound for offset generations.

    Args:
        kv: The store.
        summary: The store's Raft state.
        member: This node with its new instance ID. It becomes the only member.
        random_offset: A random number that separates the generations of different recoveries (see
            ``skip_lost_generations``).
        restore_point: Set if the store is from a backup. Its unapplied entries are then discarded. They are newer
            than the backup, and would change pins if they were applied without the backup's hold.

    Raises:
        CorruptData: An entry is corrupt.
        ValueError: ``skip_lost_generations`` cannot choose a new generation.
    """
    batch = WriteBatch()
    applied = StreamStore(kv).applied
    if restore_point is None:
        applied = _trim_log(kv, batch, applied)
        applied = replace(applied, group=recover_group(applied.group, random_offset))
    else:
        batch.delete_range(ColumnFamily.LOG, keys.entry(0), keys.entry(keys.MAX_U64))
        applied = replace(applied, group=restore_group(applied.group, restore_point, random_offset))
    old_membership = summary.membership
    removed = (
        *old_membership.removed,
        *(old_member.instance_id for old_member in old_membership.members if old_member.instance_id),
    )
    membership = Membership((member,), removed[-MAX_REMOVED_IDS:])
    batch.put(ColumnFamily.DATA, keys.APPLIED_STATE, codecs.encode_applied(applied))
    batch.put(ColumnFamily.DATA, keys.MEMBERSHIP, codecs.encode_membership(membership))
    hard_state = HardState(Term(max(summary.term, summary.last.term) + 1))
    batch.put(ColumnFamily.LOG, keys.HARD_STATE, codecs.encode_hard_state(hard_state))
    return batch


def _trim_log(kv: KvView, batch: WriteBatch, applied: codecs.AppliedState) -> codecs.AppliedState:
    """Stage the removal of the applied entries and the old memberships from the log. Return the new applied state."""
    for entry in _scan_entries(kv, Index(applied.index)):
        if entry.kind is EntryKind.COMMANDS:
            continue
        if entry.index == applied.index + 1:
            # This entry changes no stream, so mark it as applied. The log's very first entry is thus always deleted,
            # even if nothing was applied.
            applied = replace(applied, index=entry.index, term=entry.term, cluster_ms=entry.cluster_ms)
        elif entry.kind is EntryKind.MEMBERSHIP:
            batch.put(ColumnFamily.LOG, keys.entry(entry.index), codecs.encode_entry(_as_noop(entry)))
    batch.delete_range(ColumnFamily.LOG, keys.entry(0), keys.entry(applied.index + 1))
    return applied


def _as_noop(entry: Entry) -> Entry:
    """Return a no-op entry to replace a membership entry of the old cluster."""
    return _with_crc(replace(entry, kind=EntryKind.NOOP, data=b""))


def _with_crc(entry: Entry) -> Entry:
    return replace(entry, crc=entry_crc(entry))
