"""Deterministic application of committed entries to the stream state machine."""

from collections.abc import Iterator, Sequence

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.formats import find_addition
from durable_streams_cluster.raft import Entry, EntryKind
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.replica.effects import CountReady, Effects
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied, FeatureLevels
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.replica.state_hash import StateHasher
from durable_streams_cluster.storage.codecs import Proposal, Session, decode_proposals
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.append import apply_appends
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Create,
    ExpireLease,
    ReplaceMetadata,
    SetLifetime,
    Stamp,
    is_expensive_to_apply,
)
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection
from durable_streams_cluster.streams.writes import DropStream, PutMeta, PutPath, PutUserMetadata, Write

MAX_KEYS_PER_STEP = 10_000
"""Approximate limit on the keys written or deleted in one step (about 50 ms)."""
MAX_EXPENSIVE_COMMANDS_PER_STEP = 32
"""Approximate limit on the commands in one step for which ``is_expensive_to_apply`` holds.

The limit on keys does not bound them, because a rejected command writes no key.
"""


class Applier[W]:
    """Applier of committed entries, which stages state changes and collects outcomes and notifications."""

    def __init__(self, store: StreamStore, proposals: ProposalQueue[W], levels: FeatureLevels) -> None:
        """Create an applier that resolves the local ``proposals`` as their commands are applied."""
        self._store = store
        self._levels = levels
        self._proposals = proposals
        self.sessions = Sessions(store.sessions(), store.applied.evicted_session_index)
        self.hashes = StateHasher()
        self._prefetched_index = 0

    def reset(self, sessions: dict[int, Session], evicted_session_index: int) -> None:
        """Reset the sessions and hashes after a snapshot has replaced the state."""
        self.sessions = Sessions(sessions, evicted_session_index)
        self.hashes = StateHasher()

    def apply(self, effects: Effects[W], entries: tuple[Entry, ...], count_ready: CountReady) -> int:
        """Apply entries in order until the batch is full or one must wait for the disk, and stage the applied index.

        Returns:
            The number of entries applied.

        Raises:
            CorruptData: An entry cannot be decoded.
            NewerBuildRequired: An entry needs a newer build.
            StorageError: The result of an entry needs a higher feature level than the entry has.
        """
        applied_count = expensive_count = 0
        for entry in entries:
            if entry.feature_level > self._levels.supported:
                self._levels.check(entry.feature_level, f"log entry {entry.index}")
            proposals = decode_proposals(entry.data) if entry.kind is EntryKind.COMMANDS else []
            if count_ready(proposals) is not None:
                self._prefetch(entries[applied_count + 1 :], count_ready)
                effects.waits_for_disk = True
                break
            if entry.feature_level > self._levels.applied:
                self._levels.applied = entry.feature_level
                effects.events.append(FeatureLevelApplied(entry.feature_level))
            if entry.kind is EntryKind.COMMANDS:
                expensive_count += self._apply_commands(effects, entry, proposals)
            elif entry.kind is EntryKind.MEMBERSHIP:
                self._store.stage_membership(effects.batch, decode(entry.data))
            self.hashes.finish_entry(entry.index)
            applied_count += 1
            if len(effects.batch.ops) > MAX_KEYS_PER_STEP or expensive_count >= MAX_EXPENSIVE_COMMANDS_PER_STEP:
                break
        if not applied_count:
            return 0
        newest = entries[applied_count - 1]
        self._store.finish(
            effects.batch,
            newest.index,
            newest.term,
            newest.cluster_ms,
            self.sessions.take_changes(),
            self._levels.applied,
            self.sessions.evicted_index,
        )
        effects.appended = self._store.staged_records
        return applied_count

    def _prefetch(self, entries: tuple[Entry, ...], count_ready: CountReady) -> None:
        """Start the loads of later entries, so that they run concurrently."""
        for entry in entries:
            is_supported = entry.feature_level <= self._levels.supported
            if entry.index > self._prefetched_index and entry.kind is EntryKind.COMMANDS and is_supported:
                self._prefetched_index = entry.index
                count_ready(decode_proposals(entry.data))

    def _apply_commands(self, effects: Effects[W], entry: Entry, proposals: list[Proposal]) -> int:
        """Apply an entry's commands, and return how many of them may have walked a fork chain."""
        expensive_count = 0
        store = self._store
        stamp = Stamp(entry.cluster_ms, entry.wall_ms, entry.feature_level)
        proposals = self.sessions.deduplicate(proposals, entry.index)
        proposals, fenced = self.sessions.fence(proposals)
        outcomes: list[Outcome | RetryableRejection] = []
        entry_writes: list[Write] = []
        writes: Sequence[Write]
        for group in _group_appends(proposals):
            if isinstance(group, list):
                run_outcomes, writes, changes_listing = apply_appends(store, group, stamp)
                outcomes += run_outcomes
                if writes:
                    effects.changed_paths.append(group[0].path)
                    if changes_listing:
                        effects.listing_changes.append(group[0].path)
            else:
                applied = state_machine.apply(store, group, stamp)
                writes = applied.writes
                outcomes.append(applied.outcome)
                effects.changed_paths += applied.changed_paths
                effects.listing_changes += _find_listing_changes(group, writes)
                if writes and isinstance(group, Create | ReplaceMetadata | SetLifetime) and group.user_metadata:
                    effects.metadata_changes.append((group.path, group.user_metadata))
                expensive_count += is_expensive_to_apply(group)
            store.stage(effects.batch, writes)
            entry_writes += writes
        self.sessions.record(proposals, outcomes, entry.index)
        for proposal, rejection in fenced:
            proposals.append(proposal)
            outcomes.append(rejection)
        if entry.feature_level < self._levels.supported:
            _check_results(entry, outcomes, entry_writes)
        self.hashes.update(outcomes, entry_writes)
        local = self._proposals
        for proposal, outcome in zip(proposals, outcomes, strict=True):
            origin = proposal.origin
            if origin.run_id == local.run_id and (pending := local.on_applied(origin.sequence)) is not None:
                effects.completions.append((pending.token, outcome))
        return expensive_count


def _check_results(entry: Entry, outcomes: list[Outcome | RetryableRejection], writes: list[Write]) -> None:
    """Stop the node before it stores something that would prevent a rollback to a build of the entry's level."""
    if (name := find_addition((outcomes, writes), entry.feature_level)) is not None:
        raise StorageError(
            f"log entry {entry.index} has feature level {entry.feature_level}, but its result uses {name}, which needs "
            "a higher level. Next step: run the previous version on this node, and report this bug"
        )


def _find_listing_changes(command: Command, writes: Sequence[Write]) -> Iterator[str]:
    """Yield the path of each stream that a command creates, deletes or closes, or whose other properties it sets."""
    for write in writes:
        if type(write) is PutUserMetadata and type(command) is ExpireLease:  # The final message is a job marker.
            yield command.path
        elif type(write) is PutPath:
            yield write.path
        elif type(write) is DropStream:
            yield write.meta.path
        elif type(write) is PutMeta:
            is_closed_by_expiry = type(command) is ExpireLease and write.meta.closed
            # A stream with forks is only marked as deleted.
            if write.meta.deleted or is_closed_by_expiry or isinstance(command, ReplaceMetadata | SetLifetime):
                yield write.meta.path


def _group_appends(proposals: list[Proposal]) -> list[Command | list[Append]]:
    """Return the proposals' commands in order, with each run of consecutive appends to one path as a list."""
    groups: list[Command | list[Append]] = []
    run: list[Append] = []
    run_path = None
    for proposal in proposals:
        command = proposal.command
        if type(command) is not Append:
            groups.append(command)
            run_path = None
        elif command.path == run_path:
            run.append(command)
        else:
            run = [command]
            run_path = command.path
            groups.append(run)
    return groups
