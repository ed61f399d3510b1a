"""An in-process cluster of Raft cores with lossy links and crashing disks, checked after every step.

The test drives everything: it decides which clock ticks, which message arrives and which write becomes durable. Use
``Cluster.process_ready`` and ``Cluster.settle`` when only the outcome matters.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import (
    AppendEntries,
    AppendReply,
    BecameLeader,
    ConfChange,
    ConfChangeRejection,
    Entry,
    EntryId,
    EntryKind,
    Event,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaderChanged,
    LogTruncated,
    Membership,
    MembershipChanged,
    Message,
    Outgoing,
    RaftConfig,
    RaftCore,
    Ready,
    ReplicaId,
    RequestVote,
    Role,
    SnapshotMeta,
    SnapshotNeeded,
    StartupState,
    Status,
    SteppedDown,
    StorageDelay,
    TimeoutNow,
    VoteReply,
    apply_change,
)
from tests.cluster.raft.checker import Checker, check_transition
from tests.cluster.raft.disk import Batch, Disk, DiskImage, StateMachine

Link = tuple[NodeId, NodeId]
RandomSource = Callable[[NodeId, int], int]
"""Returns a member's next random number below the given bound."""


class Packet(msgspec.Struct, frozen=True):
    """A message in flight. A snapshot message also carries the state machine."""

    message: Message
    state: StateMachine | None = None


class Node:
    """One member: its disk, its core while it runs, and its unfinished ``Ready`` work."""

    def __init__(self, name: NodeId, membership: Membership | None) -> None:
        self.name = name
        self.disk = Disk(membership)
        self.stalled = False
        """Whether the disk has stopped completing writes."""
        self.stalled_ticks = 0
        self.running: RaftCore | None = None
        self.unsynced: deque[int] = deque()
        """The sequence numbers of the batches that are written but not synced."""
        self.deferred_messages: deque[tuple[int, Outgoing]] = deque()
        """The messages that wait for a batch to become durable."""
        self.to_apply: deque[Entry] = deque()
        self.received_snapshots: dict[EntryId, StateMachine] = {}
        """The state machines received in snapshots."""
        self.noop_term = Term(0)
        self.startup_state: StartupState
        self.status: Status
        """The status after the latest step."""

    @property
    def core(self) -> RaftCore:
        assert self.running is not None, f"{self.name} is down"
        return self.running


class Cluster:
    """The members ``n1`` to ``nN``, and the links between them."""

    def __init__(self, size: int, config: RaftConfig, random: RandomSource, *, noop: bool = True) -> None:
        self.names = tuple(NodeId(f"n{number}") for number in range(1, size + 1))
        self.config = config
        self._random = random
        self._noop = noop
        """Whether a new leader proposes a no-op entry, as the real caller does."""
        self.delays_noop = False
        """Whether that proposal is randomly delayed."""
        self.nodes = {name: Node(name, Membership.of(*self.names)) for name in self.names}
        self.links: dict[Link, deque[Packet]] = {(a, b): deque() for a in self.names for b in self.names if a != b}
        self.cut_links: dict[Link, bool] = {}
        self.disks = {name: node.disk for name, node in self.nodes.items()}
        self.checker = Checker(self.disks)
        self.trace: list[str] = []
        self.counters: Counter[str] = Counter()
        self._run_count = 0
        for name in self.names:
            self.restart(name)

    # ------------------------------------------------------------------------------------------------------ one member

    @contextmanager
    def _step(self, name: NodeId) -> Iterator[RaftCore]:
        node = self.nodes[name]
        core = node.core
        before = node.status
        yield core
        node.status = after = core.status()
        check_transition(before, after)
        core.log.check()
        for progress in core._state.progress.values():
            progress.check()
        running = [node.running for node in self.nodes.values() if node.running is not None]
        self.checker.on_step(name, core, before, after, running)

    def tick(self, name: NodeId, delay: StorageDelay | None = None) -> None:
        """Advance a member's clock. By default, its storage delay is the time for which a write has been stalled."""
        node = self.nodes[name]
        node.stalled_ticks = node.stalled_ticks + 1 if node.stalled and node.unsynced else 0
        with self._step(name) as core:
            core.tick(storage_delay=delay or StorageDelay(pending_ticks=node.stalled_ticks))

    def propose(self, name: NodeId, data: bytes, kind: EntryKind = EntryKind.COMMANDS) -> EntryId:
        with self._step(name) as core:
            return core.propose(kind, data, 0, 0)

    def join(self, name: NodeId) -> None:
        """Start a node with an empty disk and no membership, and link it to the others."""
        self.nodes[name] = Node(name, None)
        self.disks[name] = self.nodes[name].disk
        self.links |= {link: deque() for other in self.names for link in ((name, other), (other, name))}
        self.names = (*self.names, name)
        self.restart(name)

    def change_membership(self, name: NodeId, change: ConfChange) -> EntryId | ConfChangeRejection:
        """Propose a membership change on a leader, and return its entry ID or the rejection."""
        core = self.nodes[name].core
        rejection = core.check_conf_change()
        result = apply_change(core.membership, change) if rejection is None else rejection
        if isinstance(result, ConfChangeRejection):
            return result
        self.counters[type(change).__name__] += 1
        with self._step(name) as core:
            return core.propose_membership(result, 0, 0)

    def read(self, name: NodeId, token: object) -> None:
        self.checker.on_read_start(token)
        with self._step(name) as core:
            core.read_index(token)

    def transfer(self, name: NodeId, target: NodeId) -> None:
        self.counters["transfer"] += 1
        with self._step(name) as core:
            core.transfer_leadership(target)

    def unreachable(self, name: NodeId, target: NodeId) -> None:
        with self._step(name) as core:
            core.report_unreachable(target)

    def compact(self, name: NodeId, keep_from: Index) -> None:
        """Remove the applied entries before ``keep_from`` from the log."""
        node = self.nodes[name]
        assert keep_from <= node.disk.visible.machine.applied.index + 1
        if node.disk.first < keep_from <= node.disk.last + 1:
            node.disk.write(Batch(keep_from=keep_from))

    def crash(self, name: NodeId, keep: int = 0) -> None:
        """Crash a node. The first ``keep`` unsynced batches survive."""
        node = self.nodes[name]
        node.running = None
        node.disk.crash(keep)
        for queue in (node.unsynced, node.deferred_messages, node.to_apply, node.received_snapshots):
            queue.clear()

    def restart(self, name: NodeId) -> None:
        rejections = self.start(name)
        assert not rejections, f"a valid restart was rejected: {rejections}"

    def restore_image(self, name: NodeId, image: DiskImage) -> dict[NodeId, str]:
        """Start a node from an older disk image, and return the peers that reject it, with their reasons."""
        disk = self.nodes[name].disk
        disk.durable = image.copy()
        disk.visible = image.copy()
        return self.start(name)

    def start(self, name: NodeId) -> dict[NodeId, str]:
        """Start a node, run the rollback check of each peer, and return the peers that reject it, with reasons."""
        node = self.nodes[name]
        node.noop_term = Term(0)
        node.stalled = False
        durable = node.disk.durable
        node.running = RaftCore(
            ReplicaId(name),
            durable.machine.membership or Membership(),
            durable.hard_state,
            node.disk,
            durable.machine.applied,
            random=lambda bound: self._random(name, bound),
            config=self.config,
        )
        node.status = node.running.status()
        self._run_count += 1
        node.startup_state = StartupState(self._run_count, node.core.term, node.core.log.last_id)
        rejections: dict[NodeId, str] = {}
        for other in self.up:
            if other != name:
                peer = self.nodes[other]
                assert node.core.rollback_detector.check(other, 1, peer.startup_state) is None, (
                    "a new run has no watermarks"
                )
                rejection = peer.core.rollback_detector.check(name, 1, node.startup_state)
                if rejection is not None:
                    rejections[other] = rejection
        return rejections

    def ready(self, name: NodeId) -> Ready | None:
        """Process one ``Ready``: write it, send its immediate messages, and queue the rest."""
        node = self.nodes[name]
        needs_noop = self._noop and node.core.may_propose and node.noop_term != node.core.term
        if needs_noop and not (self.delays_noop and self._random(name, 8)):
            node.noop_term = node.core.term
            self.propose(name, b"", EntryKind.NOOP)
        with self._step(name) as core:
            ready = core.ready()
        if ready is None:
            return None
        self.checker.on_ready(core, ready)
        if ready.must_sync:
            meta = ready.snapshot
            node.disk.write(Batch(ready, None if meta is None else node.received_snapshots[meta.last]))
            node.unsynced.append(ready.ready_seq)
        if ready.snapshot is not None:
            self.counters["snapshot installed"] += 1
            node.to_apply.clear()
        for outgoing in ready.send_now:
            self._send(name, outgoing)
        node.deferred_messages.extend((ready.ready_seq, outgoing) for outgoing in ready.send_once_durable)
        node.to_apply.extend(ready.committed)
        for token, index in ready.reads:
            self.checker.on_read_confirmed(token, index)
            self.trace.append(f"{name} read {token} at {index}")
        for token in ready.failed_reads:
            self.checker.on_read_failed(token)
            self.counters["read failed"] += 1
            self.trace.append(f"{name} read {token} failed")
        for event in ready.events:
            self._on_event(name, event)
        return ready

    def sync(self, name: NodeId, ready_seq: int | None = None) -> None:
        """Make the batches up to sequence number ``ready_seq`` durable, or all of them by default."""
        node = self.nodes[name]
        if ready_seq is None and not node.unsynced:
            return
        ready_seq = node.unsynced[-1] if ready_seq is None else ready_seq
        node.disk.sync(ready_seq)
        while node.unsynced and node.unsynced[0] <= ready_seq:
            node.unsynced.popleft()
        with self._step(name) as core:
            core.persisted(ready_seq)
        while node.deferred_messages and node.deferred_messages[0][0] <= ready_seq:
            self._send(name, node.deferred_messages.popleft()[1])

    def apply(self, name: NodeId, upto: Index | None = None) -> None:
        """Apply committed entries and write the resulting state."""
        node = self.nodes[name]
        machine = node.disk.visible.machine
        while node.to_apply and (upto is None or node.to_apply[0].index <= upto):
            machine = self.checker.apply(machine, node.to_apply.popleft())
        if machine.applied != node.disk.visible.machine.applied:
            node.disk.write(Batch(machine=machine))
            with self._step(name) as core:
                core.applied(machine.applied.index)

    def _on_event(self, name: NodeId, event: Event) -> None:
        match event:
            case BecameLeader():
                self.trace.append(f"{name} became leader in term {event.term}")
            case LeaderChanged() if event.leader is None:
                self.trace.append(f"{name} lost leader in term {event.term}")
            case LeaderChanged() if event.leader != name:
                self.trace.append(f"{name} follows {event.leader} in term {event.term}")
            case SteppedDown():
                self.counters[event.reason] += 1
                self.trace.append(f"{name} stepped down in term {event.term}: {event.reason}")
            case LogTruncated():
                self.counters["truncation"] += 1
                self.trace.append(f"{name} truncates from {event.index}")
            case MembershipChanged():
                self.trace.append(f"{name} has {describe_members(event.membership)}")
            case SnapshotNeeded():
                self.trace.append(f"{name} needs a snapshot for {event.node}")
                self._send_snapshot(name, event.node)
            case _:
                pass

    # --------------------------------------------------------------------------------------------------------- network

    def _send_snapshot(self, name: NodeId, to: NodeId) -> None:
        node = self.nodes[name]
        machine = node.disk.visible.machine
        self.counters["snapshot sent"] += 1
        message = InstallSnapshot(node.core.term, SnapshotMeta(machine.applied, machine.membership or Membership()))
        self._enqueue((name, to), Packet(message, machine))

    def _send(self, name: NodeId, outgoing: Outgoing) -> None:
        self.checker.on_send(name, self.nodes[name].core, outgoing)
        match outgoing.message:
            case AppendReply(rejected=True):
                self.counters["append rejected"] += 1
            case _:
                pass
        self._enqueue((name, outgoing.to), Packet(outgoing.message))

    def _enqueue(self, link: Link, packet: Packet) -> None:
        lost = " (lost)" if link in self.cut_links else ""
        self.trace.append(f"{link[0]}>{link[1]} {describe(packet.message)}{lost}")
        if lost:
            self._report_snapshot_done(link, packet)
        else:
            self.links[link].append(packet)

    def _report_snapshot_done(self, link: Link, packet: Packet) -> None:
        """If the packet is a snapshot, report the end of the transfer to its sender."""
        if packet.state is not None and self.nodes[link[0]].running is not None:
            with self._step(link[0]) as core:
                core.report_snapshot_done(link[1])

    def deliver(self, link: Link, position: int = 0) -> None:
        """Deliver the message at this position of the link's queue."""
        packet = self.links[link][position]
        del self.links[link][position]
        node = self.nodes[link[1]]
        if node.running is not None and link not in self.cut_links:
            if packet.state is not None:
                node.received_snapshots[packet.state.applied] = packet.state
            with self._step(link[1]) as core:
                core.step(link[0], packet.message)
        self._report_snapshot_done(link, packet)

    def drop(self, link: Link, position: int = 0) -> None:
        packet = self.links[link][position]
        del self.links[link][position]
        self._report_snapshot_done(link, packet)

    def duplicate(self, link: Link, position: int = 0) -> None:
        self.links[link].append(self.links[link][position])

    # --------------------------------------------------------------------------------------------------- whole cluster

    def process_ready(self, name: NodeId) -> None:
        """Process all of a member's pending work, except the writes of a stalled disk."""
        for _ in range(1000):
            ready = self.ready(name)
            node = self.nodes[name]
            if node.unsynced and not node.stalled:
                self.sync(name)
            elif ready is None and not node.to_apply:
                return
            self.apply(name)
        raise AssertionError(f"{name} never runs out of work")

    @property
    def up(self) -> list[NodeId]:
        return [name for name, node in self.nodes.items() if node.running is not None]

    def advance(self, ticks: int) -> None:
        """Tick every running member ``ticks`` times, and deliver all messages after each round."""
        for _ in range(ticks):
            for name in self.up:
                self.tick(name)
            self.settle()

    def settle(self) -> None:
        """Process work and deliver messages until the cluster is idle."""
        for _ in range(500):
            for name in self.up:
                self.process_ready(name)
            busy = [link for link, packets in self.links.items() if packets]
            if not busy:
                return
            for link in busy:
                for _ in range(len(self.links[link])):
                    self.deliver(link)
        raise AssertionError("the cluster never becomes idle")

    @property
    def leaders(self) -> list[NodeId]:
        """The nodes in the leader role, in ascending order of term."""
        leaders = [
            node for node in self.nodes.values() if node.running is not None and node.running.role is Role.LEADER
        ]
        return [node.name for node in sorted(leaders, key=lambda node: node.core.term)]


def describe(message: Message) -> str:
    """Format a message for script output."""
    term = f"t{message.term}"
    match message:
        case RequestVote():
            kind = "pre-vote" if message.pre_vote else "vote"
            return f"{kind} {term} last={format_entry_id(message.last)}{' transfer' if message.transfer else ''}"
        case VoteReply():
            kind = "pre-vote-reply" if message.pre_vote else "vote-reply"
            return f"{kind} {term} {'granted' if message.granted else 'rejected'} for t{message.request_term}"
        case AppendEntries():
            entries = "".join(f" {entry.term}/{entry.index}" for entry in message.entries)
            kind = "append" if message.needs_reply else "commit-notify"
            return f"{kind} {term} after {format_entry_id(message.previous)}:{entries} commit={message.commit}"
        case AppendReply(rejected=True):
            return f"rejected {term} {message.match} hint={format_entry_id(message.hint)}"
        case AppendReply():
            return f"appended {term} match={message.match}"
        case Heartbeat():
            return f"heartbeat {term} commit={message.commit} round={message.round}"
        case HeartbeatReply():
            return f"heartbeat-reply {term} round={message.round}"
        case InstallSnapshot():
            return f"snapshot {term} last={format_entry_id(message.meta.last)}"
        case TimeoutNow():
            return f"timeout-now {term}"


def describe_members(membership: Membership) -> str:
    """Format a membership for script output."""
    learners = f", learners {' '.join(membership.learners)}" if membership.learners else ""
    return "voters " + " ".join(membership.voters) + learners


def format_entry_id(entry: EntryId) -> str:
    """Format an entry ID as term/index."""
    return f"{entry.term}/{entry.index}"
