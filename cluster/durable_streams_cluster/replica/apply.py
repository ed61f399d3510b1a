"""Deterministic application of committed entries to the stream state machine."""

from collections.abc import Iterator
from typing import Generic, cast

from durable_streams_cluster.raft import Entry, EntryKind
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import LevelApplied, Levels
from durable_streams_cluster.replica.proposals import PendingProposal, Proposals, W
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.replica.state_hash import Did, Hashes
from durable_streams_cluster.storage.codecs import Session, decode_proposals
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Append, Command, Stamp

MAX_KEYS_PER_STEP = 10_000
"""Approximate limit on the keys written or deleted in one step (about 50 ms). A 30 KiB entry can delete 60,000 keys."""


class Applier(Generic[W]):
    """Applier of committed entries, which stages state changes and collects outcomes and notifications."""

    def __init__(self, store: StreamStore, own: Proposals[W], levels: Levels) -> None:
        """Create an applier that resolves the local ``proposals`` as their commands are applied."""
        self._store = store
        self._levels = levels
        self._own = own
        self.sessions = Sessions(store.sessions())
        self.hashes = Hashes()

    def restart(self, sessions: dict[int, Session]) -> None:
        """Reset the sessions and hashes after a snapshot has replaced the state."""
        self.sessions = Sessions(sessions)
        self.hashes = Hashes()

    def apply(self, effects: Effects[W], entries: tuple[Entry, ...]) -> int:
        """Apply entries in order until the batch is full, and stage the new applied index.

        Returns:
            The number of entries applied, which is at least one.

        Raises:
            CorruptData: An entry cannot be decoded.
            FromNewerBuild: An entry needs a newer build.
        """
        done = 0
        for entry in entries:
            if entry.feature_level > self._levels.own:
                self._levels.check(entry.feature_level, f"log entry {entry.index}")
            if entry.feature_level > self._levels.applied:
                self._levels.applied = entry.feature_level
                effects.events.append(LevelApplied(entry.feature_level))
            if entry.kind is EntryKind.COMMANDS:
                self._commands(effects, entry)
            elif entry.kind is EntryKind.MEMBERSHIP:
                self._store.know_members(effects.batch, decode(entry.data))
            self.hashes.end_of(entry.index)
            done += 1
            if len(effects.batch.ops) > MAX_KEYS_PER_STEP:
                break
        newest, sessions = entries[done - 1], self.sessions.changes()
        level = self._levels.applied
        self._store.finish(effects.batch, newest.index, newest.term, newest.cluster_ms, sessions, level)
        return done

    def _commands(self, effects: Effects[W], entry: Entry) -> None:
        stamp = Stamp(entry.cluster_ms, entry.wall_ms)
        did: list[Did] = []
        for run in self._runs(entry):
            command = run[0][0]
            if type(command) is Append:
                appends = state_machine.apply_run(self._store, cast("list[Append]", [each for each, _ in run]), stamp)
                outcomes, writes, wakes = appends.outcomes, appends.writes, appends.wakes
            else:
                applied = state_machine.apply(self._store, command, stamp)
                outcomes, writes, wakes = (applied.outcome,), applied.writes, applied.wakes
            did.append((outcomes, writes))
            self._store.stage(effects.batch, writes)
            effects.wakes += [wake.path for wake in wakes]
            effects.completions += [
                (own.token, outcome) for (_, own), outcome in zip(run, outcomes, strict=True) if own is not None
            ]
        self.hashes.applied(did)

    def _runs(self, entry: Entry) -> Iterator[list[tuple[Command, PendingProposal[W] | None]]]:
        """Yield an entry's new commands in groups, each command paired with its local proposal, if any.

        Consecutive appends to the same path form one group. Every other command is a group of its own.
        """
        here, sessions, index = self._own.incarnation, self.sessions, entry.index
        run: list[tuple[Command, PendingProposal[W] | None]] = []
        path = None
        for proposal in decode_proposals(entry.data):
            incarnation, sequence = proposal.origin.incarnation, proposal.origin.sequence
            if not sessions.is_new(incarnation, sequence):
                continue  # A retransmitted duplicate. The first copy was already applied and resolved.
            sessions.applied(incarnation, sequence, index)
            command = proposal.command
            goes_to = command.path if type(command) is Append else None
            if run and (goes_to is None or goes_to != path):
                yield run
                run = []
            run.append((command, self._own.applied(sequence) if incarnation == here else None))
            path = goes_to
        if run:
            yield run
