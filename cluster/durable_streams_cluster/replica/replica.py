"""One node's groups as one machine. No await, no clock, no disk: ``turn`` takes the time and returns ``Effects``."""

from collections.abc import Callable
from typing import Generic

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import AppendReply, Settings
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import Abandoned, Effects
from durable_streams_cluster.replica.group import Group
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import PROMISES, PeerMessage
from durable_streams_cluster.replica.proposals import W
from durable_streams_cluster.replica.read_barrier import Barrier, R
from durable_streams_cluster.storage.kv import KvView, WriteBatch
from durable_streams_cluster.streams.commands import Command


class Replica(Generic[W, R]):
    """The groups of this node; today one."""

    def __init__(
        self,
        identity: ReplicaIdentity,
        kv: KvView,
        now: Now,
        *,
        random: Callable[[int], int],
        settings: Settings | None = None,
    ) -> None:
        self.group = Group[W, R](identity, kv, now, random=random, settings=settings)

    def tick(self) -> None:
        """Time passed: elections, heartbeats."""
        self.group.tick()

    def believed(self, sender: NodeId, incarnation: int, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Drop the messages that a stale instance of a member must not be trusted with.

        A node that has a member's name but another data directory has lost what the member promised, so its votes and
        acknowledgements do not count. Its other messages do: it may have replaced the member and become the leader in
        a configuration that this node has not received yet.
        """
        known = self.group.core.membership.member(sender)
        if known is None or known.incarnation in (0, incarnation):
            return messages
        return [message for message in messages if not isinstance(message, PROMISES)]

    def deliver(self, sender: NodeId, messages: list[PeerMessage]) -> None:
        """Messages came from another node."""
        group = self.group
        for message in messages:
            if type(message) is AppendReply and group.leads and not group.waiting_messages:
                group.core.step(sender, message)  # Of each second one nothing follows: see ``rests``.
            else:
                group.deliver(sender, message)

    def lost(self, peer: NodeId) -> bool:
        """What was sent to ``peer`` may be lost; whether it was being handed over to."""
        return self.group.lost(peer)

    def read(self, barrier: Barrier[R]) -> None:
        """Queue a read; ``written`` gives its token back when it may look."""
        self.group.read(barrier)

    def answer_read(self, sender: NodeId, number: int) -> None:
        """What an ``Effects.asked`` asked for is done."""
        self.group.answer_read(sender, number)

    def propose(self, command: Command, token: W, steady_ms: int) -> None:
        """Queue a command; ``token`` comes back with its outcome."""
        self.group.propose(command, token, steady_ms)

    def stamp(self, now: Now, *, counts: bool = False) -> bool:
        """Ask for an entry that only keeps the time; False when neither ``counts`` nor a stream counts on it."""
        return self.group.stamp(now, counts=counts)

    def give_up(self, before_ms: int) -> Abandoned[W, R]:
        """Forget who has waited too long: ``(withdrawn, unknown)``, see ``Group.give_up``."""
        return self.group.give_up(before_ms)

    def durable(self, ticket: int) -> None:
        """Everything handed over up to ``ticket`` is durable."""
        self.group.durable(ticket)

    @property
    def holds(self) -> bool:
        """Whether a turn would leave what is proposed now to a later one: see ``Lead.holds``."""
        return self.group.lead.holds

    def turn(self, now: Now, *, syncing: bool = False) -> Effects[W]:
        """Do everything that follows from what was noted since the last turn; ``syncing``: a sync is under way."""
        effects: Effects[W] = Effects(WriteBatch())
        self.group.core.clocks.show(now.steady_ms, now.wall_ms)
        self.group.turn(effects, now, syncing=syncing)
        return effects

    def rests(self, now: Now, *, syncing: bool) -> int | None:
        """Whether a turn would do nothing but what ``urgent`` does: that costs much less.

        Two of three turns of a leader are such, after its own sync and after an answer that commits nothing; and of two
        turns of a follower the one after its sync.

        Returns:
            For how many milliseconds that is so; 0: until something happens; None: there is something to do.

        """
        group = self.group
        if group.waiting_messages or group.core.has_news:
            return None
        if group.core.may_propose:
            if group.members.has_more:
                return None
            return group.lead.held_ms(now, syncing=syncing)
        return None if group.waits else 0

    def urgent(self) -> Effects[W]:
        """In place of a turn, also while the store takes no write: only what must not wait; nothing is written."""
        effects: Effects[W] = Effects(WriteBatch())
        effects.outbox, self.group.released = self.group.released, []
        self.group.urgent(effects)
        return effects

    def written(self) -> list[R]:
        """The turn's batch is in the store: readers may see it. Tokens of the reads that may look now."""
        return self.group.written()
