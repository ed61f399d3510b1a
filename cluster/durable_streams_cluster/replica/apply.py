"""Deterministic application of committed entries to the stream state machine."""

from collections.abc import Iterator
from typing import Generic, cast

from durable_streams_cluster.raft import Entry, EntryKind
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied, FeatureLevels
from durable_streams_cluster.replica.proposals import PendingProposal, ProposalQueue, W
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.replica.state_hash import ApplyResult, StateHasher
from durable_streams_cluster.storage.codecs import Session, decode_proposals
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Append, Command, Stamp, is_expensive_to_apply

MAX_KEYS_PER_STEP = 10_000
"""Approximate limit on the keys written or deleted in one step (about 50 ms)."""
MAX_EXPENSIVE_COMMANDS_PER_STEP = 32
"""Approximate limit on the commands in one step for which ``is_expensive_to_apply`` holds.

The limit on keys does not bound them, because a rejected command writes no key.
"""


class Applier(Generic[W]):
    """Applier of committed entries, which stages state changes and collects outcomes and notifications."""

    def __init__(self, store: StreamStore, proposals: ProposalQueue[W], levels: FeatureLevels) -> None:
        """Create an applier that resolves the local ``proposals`` as their commands are applied."""
        self._store = store
        self._levels = levels
        self._proposals = proposals
        self.sessions = Sessions(store.sessions())
        self.hashes = StateHasher()

    def reset(self, sessions: dict[int, Session]) -> None:
        """Reset the sessions and hashes after a snapshot has replaced the state."""
        self.sessions = Sessions(sessions)
        self.hashes = StateHasher()

    def apply(self, effects: Effects[W], entries: tuple[Entry, ...]) -> int:
        """Apply entries in order until the batch is full, and stage the new applied index.

        Returns:
            The number of entries applied, which is at least one.

        Raises:
            CorruptData: An entry cannot be decoded.
            NewerBuildRequired: An entry needs a newer build.
        """
        applied_count = expensive_count = 0
        for entry in entries:
            if entry.feature_level > self._levels.supported:
                self._levels.check(entry.feature_level, f"log entry {entry.index}")
            if entry.feature_level > self._levels.applied:
                self._levels.applied = entry.feature_level
                effects.events.append(FeatureLevelApplied(entry.feature_level))
            if entry.kind is EntryKind.COMMANDS:
                expensive_count += self._apply_commands(effects, entry)
            elif entry.kind is EntryKind.MEMBERSHIP:
                self._store.stage_membership(effects.batch, decode(entry.data))
            self.hashes.finish_entry(entry.index)
            applied_count += 1
            if len(effects.batch.ops) > MAX_KEYS_PER_STEP or expensive_count >= MAX_EXPENSIVE_COMMANDS_PER_STEP:
                break
        newest, sessions = entries[applied_count - 1], self.sessions.take_changes()
        level = self._levels.applied
        self._store.finish(effects.batch, newest.index, newest.term, newest.cluster_ms, sessions, level)
        effects.appended = self._store.staged_records
        return applied_count

    def _apply_commands(self, effects: Effects[W], entry: Entry) -> int:
        """Apply an entry's commands, and return how many of them may have walked a fork chain."""
        expensive_count = 0
        stamp = Stamp(entry.cluster_ms, entry.wall_ms)
        results: list[ApplyResult] = []
        for group in self._group_commands(entry):
            command = group[0][0]
            if type(command) is Append:
                appends = state_machine.apply_run(
                    self._store, cast("list[Append]", [append for append, _ in group]), stamp
                )
                outcomes, writes, wakes = appends.outcomes, appends.writes, appends.wakes
            else:
                applied = state_machine.apply(self._store, command, stamp)
                outcomes, writes, wakes = (applied.outcome,), applied.writes, applied.wakes
                expensive_count += is_expensive_to_apply(command)
            results.append((outcomes, writes))
            self._store.stage(effects.batch, writes)
            effects.changed_paths += [wake.path for wake in wakes]
            effects.completions += [
                (pending.token, outcome)
                for (_, pending), outcome in zip(group, outcomes, strict=True)
                if pending is not None
            ]
        self.hashes.update(results)
        return expensive_count

    def _group_commands(self, entry: Entry) -> Iterator[list[tuple[Command, PendingProposal[W] | None]]]:
        """Yield an entry's new commands in groups, each command paired with its local proposal, if any.

        Consecutive appends to the same path form one group. Every other command is a group of its own.
        """
        local_run_id, sessions, index = self._proposals.run_id, self.sessions, entry.index
        group: list[tuple[Command, PendingProposal[W] | None]] = []
        path = None
        for proposal in decode_proposals(entry.data):
            run_id, sequence = proposal.origin.run_id, proposal.origin.sequence
            if not sessions.is_new(run_id, sequence):
                continue  # A retransmitted duplicate. The first copy was already applied and resolved.
            sessions.mark_applied(run_id, sequence, index)
            command = proposal.command
            append_path = command.path if type(command) is Append else None
            if group and (append_path is None or append_path != path):
                yield group
                group = []
            group.append((command, self._proposals.on_applied(sequence) if run_id == local_run_id else None))
            path = append_path
        if group:
            yield group
