"""Data-driven Raft tests, like etcd's interaction tests. The scripts are in ``testdata``.

A script starts with ``cluster SIZE`` and optional settings. After each command, the affected member processes all its
pending work, and its messages and events are printed. With ``cluster SIZE manual``, the script requests each Ready,
fsync and apply explicitly. ``settle`` delivers all messages and prints only events. The election timeout of ``n1`` is
10 ticks, and each further member adds 4 ticks, modulo 10. Entries are printed as term/index.
"""

from pathlib import Path

import pytest

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import (
    AddLearner,
    ConfChange,
    ConfChangeRejection,
    EntryKind,
    Member,
    Promote,
    RaftConfig,
    Ready,
    Remove,
)
from tests.cluster.raft.cluster import Cluster, Link, describe, describe_members, format_entry_id
from tests.support.datadriven import Command, run_script, scripts

DEFAULT_LIMITS = {"message": 100, "messages": 64, "bytes": 1000, "apply": 1000, "cache": 10_000}


class Script:
    """Runs script commands. Each command has a ``do_`` method."""

    cluster: Cluster
    manual: bool

    def handle(self, command: Command) -> str:
        if command.name != "cluster":
            self.cluster.trace.clear()
        output = getattr(self, f"do_{command.name.replace('-', '_')}")(command)
        if output is None:
            output = "\n".join(self.cluster.trace)
        return str(output)

    def do_cluster(self, command: Command) -> str:
        """Create the cluster: ``cluster 1 manual`` or ``cluster 3 message=20 messages=2 bytes=50 apply=10 cache=0``."""
        self.manual = command.flag("manual")
        limits = {name: command.number(name, default) for name, default in DEFAULT_LIMITS.items()}
        config = RaftConfig(
            heartbeat_ticks=3,
            election_ticks=10,
            stall_ticks=20,
            max_message_bytes=limits["message"],
            max_inflight_messages=limits["messages"],
            max_inflight_bytes=limits["bytes"],
            max_apply_bytes=limits["apply"],
            cache_bytes=limits["cache"],
        )
        size = int(command.word())
        self.cluster = Cluster(size, config, lambda name, bound: 4 * (int(name[1:]) - 1) % bound, noop=not self.manual)
        return ""

    def _node(self, command: Command) -> NodeId:
        return NodeId("n1" if self.manual else command.word())

    def _process(self, name: NodeId) -> None:
        if not self.manual:
            self.cluster.process_ready(name)

    # ---------------------------------------------------------------------------------------------------- one member

    def do_tick(self, command: Command) -> None:
        name = self._node(command)
        for _ in range(int(command.word("1"))):
            self.cluster.tick(name)
            self._process(name)

    def do_propose(self, command: Command) -> str | None:
        """Propose entries: ``propose n1 a b c`` or ``propose n1 noop``. ``size=100`` pads each to 100 bytes."""
        name = self._node(command)
        size = command.number("size", 0)
        entry_ids = []
        for data in command.words():
            kind = EntryKind.NOOP if data == "noop" else EntryKind.COMMANDS
            if not self.cluster.nodes[name].core.may_propose:
                return "dropped"
            entry_ids.append(
                self.cluster.propose(name, b"" if data == "noop" else data.encode().ljust(size, b"."), kind)
            )
        self._process(name)
        return "\n".join([*map(format_entry_id, entry_ids), *self.cluster.trace])

    def do_read(self, command: Command) -> None:
        name = self._node(command)
        for token in command.words():
            self.cluster.read(name, token)
        self._process(name)

    def do_transfer(self, command: Command) -> None:
        name = self._node(command)
        self.cluster.transfer(name, NodeId(command.word()))
        self._process(name)

    def do_join(self, command: Command) -> None:
        """Start an empty node: ``join n4``."""
        self.cluster.join(NodeId(command.word()))

    def _change(self, leader: NodeId, change: ConfChange) -> str:
        result = self.cluster.change_membership(leader, change)
        self._process(leader)
        if isinstance(result, ConfChangeRejection):
            return f"rejected: {result.value}"
        return "\n".join([format_entry_id(result), *self.cluster.trace])

    def do_add(self, command: Command) -> str:
        """Add a learner: ``add n1 n4`` makes the leader n1 add n4."""
        return self._change(self._node(command), AddLearner(Member(NodeId(command.word()))))

    def do_promote(self, command: Command) -> str:
        return self._change(self._node(command), Promote(NodeId(command.word())))

    def do_remove(self, command: Command) -> str:
        return self._change(self._node(command), Remove(NodeId(command.word())))

    def do_members(self, command: Command) -> str:
        """Print the effective membership of the named nodes."""
        names = [NodeId(word) for word in command.words()]
        return "\n".join(f"{name} has {describe_members(self.cluster.nodes[name].core.membership)}" for name in names)

    def do_unreachable(self, command: Command) -> None:
        name = self._node(command)
        self.cluster.unreachable(name, NodeId(command.word()))
        self._process(name)

    def do_compact(self, command: Command) -> None:
        """Compact the log: ``compact n1 5`` removes the entries before index 5."""
        self.cluster.compact(self._node(command), Index(int(command.word())))

    def do_crash(self, command: Command) -> None:
        """Crash a node and lose its unsynced writes. With ``after SEQ``, the writes up to that Ready survive."""
        after = command.flag("after")
        name = self._node(command)
        keep = self.cluster.nodes[name].disk.count_unsynced(int(command.word())) if after else 0
        self.cluster.crash(name, keep)
        if self.manual:
            self.cluster.restart(name)

    def do_restart(self, command: Command) -> None:
        self.cluster.restart(self._node(command))

    def do_stall(self, command: Command) -> None:
        """Stop a member's disk from completing writes."""
        self.cluster.nodes[self._node(command)].stalled = True

    def do_resume(self, command: Command) -> None:
        name = self._node(command)
        self.cluster.nodes[name].stalled = False
        self._process(name)

    # -------------------------------------------------------------------------------------------------- manual mode

    def do_ready(self, command: Command) -> str:
        ready = self.cluster.ready(self._node(command))
        return "nothing" if ready is None else "\n".join([*_format_ready(ready), *self.cluster.trace])

    def do_persisted(self, command: Command) -> None:
        self.cluster.sync(self._node(command), int(command.word()))

    def do_apply(self, command: Command) -> None:
        self.cluster.apply(self._node(command), Index(int(command.word())))

    def do_disk(self, command: Command) -> str:
        disk = self.cluster.nodes[self._node(command)].disk.durable
        entries = " ".join(f"{entry.term}/{entry.index}" for entry in disk.entries.values())
        applied = f" applied={format_entry_id(disk.machine.applied)}" if disk.machine.applied.index else ""
        return f"term={disk.hard_state.term} vote={disk.hard_state.vote} log {entries or 'empty'}{applied}"

    # ------------------------------------------------------------------------------------------------------ the network

    def _links(self, command: Command) -> list[Link]:
        """Select links: ``n1>n2``, ``n1<>n2`` (both ways), ``n1>`` (outgoing), ``>n1`` (incoming), ``n1``, or all."""
        links = list(self.cluster.links)
        word = command.word("")
        left, arrow, right = word.partition(">")
        if left.endswith("<"):
            pair = {left[:-1], right}
            return [link for link in links if set(link) == pair]
        if not arrow:
            return [link for link in links if word in ("", *link)]
        return [link for link in links if left in ("", link[0]) and right in ("", link[1])]

    def do_deliver(self, command: Command) -> None:
        """Deliver the messages on the selected links. ``count=1`` delivers the first, and ``position=2`` the third."""
        only_one = command.has("position")
        position = command.number("position", 0)
        count = command.number("count", 0)
        for link in self._links(command):
            for _ in range(1 if only_one else count or len(self.cluster.links[link])):
                self.cluster.deliver(link, position)
        for name in self.cluster.up:
            self._process(name)

    def do_drop(self, command: Command) -> None:
        position = command.number("position", 0)
        count = command.number("count", 0)
        for link in self._links(command):
            for _ in range(count or len(self.cluster.links[link])):
                self.cluster.drop(link, position)

    def do_duplicate(self, command: Command) -> None:
        """Append a copy of a link's first message, or of the one at ``position=N``, to its queue."""
        position = command.number("position", 0)
        for link in self._links(command):
            self.cluster.duplicate(link, position)

    def do_cut(self, command: Command) -> None:
        self.cluster.cut_links |= dict.fromkeys(self._links(command), True)

    def do_reconnect(self, _: Command) -> None:
        self.cluster.cut_links.clear()

    def do_in_flight(self, command: Command) -> str:
        links = self._links(command)
        return "\n".join(f"{a}>{b} {describe(packet.message)}" for a, b in links for packet in self.cluster.links[a, b])

    # ---------------------------------------------------------------------------------------------------- whole cluster

    def do_settle(self, _: Command) -> str:
        self.cluster.settle()
        return self._format_events()

    def do_time(self, command: Command) -> str:
        """Advance all clocks: ``time 10`` runs 10 ticks and delivers all messages after each."""
        self.cluster.advance(int(command.word()))
        return self._format_events()

    def do_elect(self, command: Command) -> str:
        """Tick only this member, delivering all messages, until it becomes the leader."""
        name = self._node(command)
        for _ in range(3 * self.cluster.config.election_ticks):
            self.cluster.tick(name)
            self.cluster.settle()
            if name in self.cluster.leaders:
                return self._format_events()
        raise command.error(f"{name} is not elected: {self._format_events()}")

    def _format_events(self) -> str:
        return "\n".join(line for line in self.cluster.trace if ">" not in line.split(" ", 1)[0])

    def do_state(self, command: Command) -> str:
        """Print the state of the named members, or of all members."""
        names = [NodeId(word) for word in command.words()] or list(self.cluster.names)
        return "\n".join(self._state(name) for name in names)

    def _state(self, name: NodeId) -> str:
        core = self.cluster.nodes[name].running
        if core is None:
            return f"{name} down"
        log = core.log
        status = core.status()
        indexes = f"durable={log.durable} committed={log.committed} applied={log.applied}"
        terms = "".join(f"{log.term_at(Index(number))}" for number in range(log.first, log.last + 1))
        details = [f"log={log.first}:{terms}"] if terms else []
        details += [f"-> {status.transferee}"] if status.transferee else []
        details += [
            f"{peer}:{follower.state.value},match={follower.match},next={follower.next}"
            for peer, follower in status.followers.items()
        ]
        details += ["readable"] if core.is_up_to_date_at(log.applied) else []
        return f"{name} {core.role.value} t{core.term} {indexes} {' '.join(details)}".rstrip()


def _format_ready(ready: Ready) -> list[str]:
    lines = [f"ready_seq {ready.ready_seq}"] if ready.must_sync else []
    if ready.hard_state is not None:
        lines.append(f"store term={ready.hard_state.term} vote={ready.hard_state.vote}")
    lines += [f"store {entry.term}/{entry.index} {entry.data.decode()}".rstrip() for entry in ready.entries]
    lines += [f"apply {entry.term}/{entry.index} {entry.data.decode()}".rstrip() for entry in ready.committed]
    return lines


@pytest.mark.parametrize("path", scripts(__file__), ids=lambda path: path.stem)
def test_script(path: Path, rewrite: bool) -> None:
    run_script(path, Script().handle, rewrite=rewrite)
