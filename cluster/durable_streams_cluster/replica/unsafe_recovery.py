"""Unsafe recovery: force a new cluster from one data directory after permanent quorum loss.

Writes that only other members stored are lost, even if they were acknowledged. The directory therefore becomes a new
single-node cluster with a new cluster ID, which rejects returning members of the old cluster.

The recovery point is the last entry known to be committed. Later entries in the log are retained and applied, but the
old cluster may have committed different entries at those indexes. All offsets after the recovery point therefore belong
to a new generation (DESIGN: Offsets, Identity).

Counter-example without a new generation: leader n1 stores an append that ends at offset 1_150, and is partitioned
before n2 and n3 receive it. They elect n2, commit a different append of the same length, and return 1_150 to the
client. Then their disks are lost. If n1 committed its own append in the same generation, 1_150 would refer to different
bytes than those acknowledged to the client.
"""

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData, FromNewerBuild
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryId, EntryKind, HardState, Member, Membership
from durable_streams_cluster.raft.membership import REMEMBERED, decode
from durable_streams_cluster.raft.messages import entry_crc
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.raft_log import RaftLogStore
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.generations import after_loss

# Inspecting data directories


class Held(msgspec.Struct, frozen=True):
    """Summary of the Raft state in an intact store."""

    term: Term
    """The term in the hard state."""
    last: EntryId
    """The last entry in the log."""
    applied: EntryId
    """The last applied entry, which is known to be committed."""
    membership: Membership
    """The effective membership, which may be uncommitted."""


class Found(msgspec.Struct, frozen=True):
    """The result of inspecting a data directory."""

    directory: str
    node: NodeId = NodeId("")
    """The node name; empty if it cannot be read."""
    incarnation: int = 0
    cluster: str = ""
    """The cluster ID; empty if the node never joined a cluster or the ID cannot be read."""
    held: Held | None = None
    """None if the directory is corrupt or was never used."""
    damage: str = ""
    """A description of the corruption that makes the directory unusable; empty if there is none."""


def read_log(kv: KvView, first: Membership) -> Held:
    """Read the entire log to detect corruption, and return a summary.

    Args:
        kv: The store.
        first: The membership to assume if the store contains none.

    Raises:
        CorruptData: An entry is corrupt or missing.
        FromNewerBuild: An entry needs a newer build.
    """
    log, store = RaftLogStore(kv), StreamStore(kv)
    applied = EntryId(Term(store.applied.term), Index(store.applied.index))
    membership, last, expected = store.membership() or first, applied, log.first
    for entry in _entries(kv, Index(0)):
        if entry.index != expected or (entry.index > last.index + 1 and entry.index > applied.index):
            raise CorruptData(f"the log has a gap: expected entry {expected}, found entry {entry.index}")
        if entry.feature_level > FEATURE_LEVEL:
            raise FromNewerBuild(
                f"log entry {entry.index} needs feature level {entry.feature_level}, but this build supports "
                f"{FEATURE_LEVEL}: use the build that wrote it"
            )
        expected = Index(expected + 1)
        if entry.index > applied.index:
            last = EntryId(entry.term, entry.index)
            if entry.kind is EntryKind.MEMBERSHIP:
                membership = _membership_in(entry)
    return Held(log.hard_state().term, last, applied, membership)


def _membership_in(entry: Entry) -> Membership:
    try:
        return decode(entry.data)
    except ValueError as error:
        raise CorruptData(f"cannot decode the membership in log entry {entry.index}: {error}") from error


def read_data(kv: KvView) -> None:
    """Read all stream data to detect corruption. Raises ``CorruptData`` if there is any."""
    for _ in kv.scan(Family.DATA, b"", b"\xff"):
        pass


def _entries(kv: KvView, after: Index) -> Iterator[Entry]:
    for key, value in kv.scan(Family.LOG, keys.entry(after + 1), keys.entry(keys.MAX_U64)):
        yield codecs.decode_entry(keys.entry_index(key), value)


# Choosing the source directory


class Choice(msgspec.Struct, frozen=True):
    """The recovery decision for a set of data directories, with messages for the operator."""

    source: Found | None
    """The directory to recover from, or None if recovery is rejected. ``rejection`` then gives the reason."""
    refusal: str = ""
    lost: tuple[str, ...] = ()
    """Descriptions of the data that may be lost."""


def choose(found: Sequence[Found], wanted: str | None = None) -> Choice:
    """Choose the directory to recover from: ``requested``, or else the one with the most up-to-date log."""
    sound = [each for each in found if each.held is not None]
    if refusal := _mixed(found) or _unusable(found, sound):
        return Choice(None, refusal)
    best = max(sound, key=_has)
    assert best.held is not None
    voters = best.held.membership.voters
    there = [each.node for each in sound if _is_voter(each, best.held.membership)]
    if is_majority(there, voters):
        return Choice(
            None,
            f"{_listed(there)} {_are(there)} intact, which is a majority of the voters ({_listed(voters)}), so no "
            "recovery is needed. Next step: start these nodes. A corrupt node then restores itself from them. "
            "To replace a lost node, start an empty one under its name with --join",
        )
    if best.held.last.index == 0:
        return Choice(None, "the intact directories are empty, so there is nothing to recover")
    source = best if wanted is None else next((each for each in found if each.directory == wanted), None)
    if source is None:
        return Choice(None, f"--from {wanted} is not one of the given directories")
    if source.held is None:
        return Choice(None, f"cannot recover from {source.directory} because it is corrupt: {source.damage}")
    return Choice(source, "", tuple(_may_be_lost(source, source.held, best, found, there)))


def _has(found: Found) -> tuple[int, int]:
    """Return the sort key for how up to date a log is: its last term, then its last index (thesis 3.6.1)."""
    assert found.held is not None
    return found.held.last.term, found.held.last.index


def _is_voter(found: Found, membership: Membership) -> bool:
    member = membership.member(found.node)
    return member is not None and member.voter and member.incarnation in (0, found.incarnation)


def _mixed(found: Sequence[Found]) -> str:
    """Return an error message if the directories are from different clusters or are copies, otherwise ""."""
    clusters = {each.cluster: each for each in found if each.cluster}
    if len(clusters) > 1:
        told = ", ".join(f"{each.directory} belongs to {name}" for name, each in sorted(clusters.items()))
        return f"the directories belong to different clusters: {told}. Next step: pass only those of one cluster"
    known: dict[int, Found] = {}
    for each in found:
        if each.incarnation and (other := known.setdefault(each.incarnation, each)) is not each:
            return f"{other.directory} and {each.directory} are copies of one directory. Next step: pass only one"
    return ""


def _unusable(found: Sequence[Found], sound: Sequence[Found]) -> str:
    for each in found:
        if not each.cluster and not each.damage:
            return f"{each.directory} does not belong to a cluster. Next step: omit it"
    if not sound:
        return (
            "no directory is intact, so recovery is impossible; nothing was changed. Next step: keep the directories, "
            "and restore a copy of one from before the corruption"
        )
    return ""


def _may_be_lost(
    source: Found, held: Held, best: Found, found: Sequence[Found], there: Sequence[NodeId]
) -> Iterator[str]:
    missing = [node for node in held.membership.voters if node not in there]
    yield (
        f"{_listed(missing)} may have stored and acknowledged writes after entry {held.last.index} of term "
        f"{held.last.term}, the last entry in {source.directory}; any such writes are permanently lost"
    )
    unseen = [node for node in missing if not any(each.node == node for each in found)]
    if unseen:
        yield f"no directory was given for {_listed(unseen)}; if one still exists, pass it too, as it may be newer"
    if best.held is not None and _has(best) > _has(source):
        yield (
            f"{best.directory} has a newer log (entry {best.held.last.index} of term {best.held.last.term}) but was "
            "not chosen; writes that exist only there are lost"
        )
    if held.last.index > held.applied.index:
        yield (
            f"entries {held.applied.index + 1} to {held.last.index} are not known to be committed; they are "
            "retained, but their appends get new offsets, which differ from any that clients received"
        )
    yield ("reads at an offset of lost data return 410; any lost creation, deletion or closure of a stream is undone")


def _listed(nodes: Sequence[str]) -> str:
    return ", ".join(nodes[:-1]) + (" and " if len(nodes) > 1 else "") + nodes[-1] if nodes else "no node"


def _are(nodes: Sequence[str]) -> str:
    return "is" if len(nodes) == 1 else "are"


# Forcing a new cluster


def go_on(kv: KvView, held: Held, member: Member, drawn: int) -> WriteBatch:
    """Return the batch that atomically converts a store into that of a new single-node cluster.

    The applied state is treated like an installed snapshot, and the log up to it is deleted. A node that joins later
    therefore receives a snapshot, which carries the lower bound for offset generations.

    Args:
        kv: The store.
        held: The store's Raft state.
        member: This node with its new instance ID. It becomes the only member.
        drawn: A random number that separates the generations of different recoveries (see ``after_loss``).

    Raises:
        CorruptData: An entry is corrupt.
        ValueError: ``after_loss`` cannot choose a new generation.
    """
    batch = WriteBatch()
    applied = StreamStore(kv).applied
    for entry in _entries(kv, held.applied.index):
        if entry.kind is EntryKind.COMMANDS:
            continue
        if entry.index == applied.index + 1:
            # This entry changes no stream, so mark it as applied. The log's very first entry is thus always deleted,
            # even if nothing was applied.
            applied = replace(applied, index=entry.index, term=entry.term, cluster_ms=entry.cluster_ms)
        elif entry.kind is EntryKind.MEMBERSHIP:
            batch.put(Family.LOG, keys.entry(entry.index), codecs.encode_entry(_emptied(entry)))
    batch.delete_range(Family.LOG, keys.entry(0), keys.entry(applied.index + 1))
    applied = replace(applied, group=after_loss(applied.group, drawn))
    former = held.membership
    gone = (*former.removed, *(each.incarnation for each in former.members if each.incarnation))
    membership = Membership((member,), gone[-REMEMBERED:])
    batch.put(Family.DATA, keys.APPLIED_STATE, codecs.encode_applied(applied))
    batch.put(Family.DATA, keys.MEMBERSHIP, codecs.encode_membership(membership))
    hard_state = HardState(Term(max(held.term, held.last.term) + 1))
    batch.put(Family.LOG, keys.HARD_STATE, codecs.encode_hard_state(hard_state))
    return batch


def _emptied(entry: Entry) -> Entry:
    """Return a no-op entry to replace a membership entry of the old cluster."""
    return _sealed(replace(entry, kind=EntryKind.NOOP, data=b""))


def _sealed(entry: Entry) -> Entry:
    return replace(entry, crc=entry_crc(entry))
