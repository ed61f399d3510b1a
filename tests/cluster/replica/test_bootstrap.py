"""Bootstrap forms exactly one cluster, regardless of message order and of wiped data directories."""

from collections.abc import Iterator
from random import Random

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import (
    Bootstrap,
    BootstrapConflict,
    BootstrapInfo,
    CompleteBootstrap,
    JoinExisting,
    PersistMembers,
    WaitForPeers,
    derive_cluster_id,
)

N1, N2, N3 = (NodeId(f"n{number}") for number in range(1, 4))
INITIAL = {N1: "host:1", N2: "host:2", N3: "host:3"}


class Node:
    """A data directory and its bootstrap state machine."""

    def __init__(self, name: NodeId, instance_id: int, initial_cluster: dict[NodeId, str] | None = None) -> None:
        self.member = Member(name, instance_id, INITIAL[name])
        self.initial_cluster = initial_cluster or INITIAL
        self.initial_members: tuple[Member, ...] = ()
        self.bootstrapped = False
        self.joining_cluster = ""
        self.restart()

    def restart(self) -> None:
        self.bootstrap = Bootstrap(self.member, self.initial_cluster, self.initial_members)

    @property
    def info(self) -> BootstrapInfo:
        if self.bootstrapped:
            return BootstrapInfo(
                self.member.node,
                self.member.instance_id,
                derive_cluster_id(self.initial_members),
                self.initial_members,
                bootstrapped=True,
            )
        return self.bootstrap.info

    def advance(self) -> None:
        self.joining_cluster = ""
        while not self.bootstrapped:
            match self.bootstrap.next_action():
                case PersistMembers(members):
                    self.initial_members = members
                    self.bootstrap.on_persisted(members)
                case CompleteBootstrap():
                    self.bootstrapped = True
                case JoinExisting(cluster, _):
                    self.joining_cluster = cluster
                    return
                case WaitForPeers():
                    return
                case BootstrapConflict(text):
                    raise AssertionError(text)


def make_nodes() -> dict[NodeId, Node]:
    return {name: Node(name, number) for number, name in enumerate(INITIAL, 1)}


def exchange(one: Node, other: Node) -> None:
    """Exchange reports between two nodes, and let both act on them."""
    other.bootstrap.on_peer_info(one.info)
    one.bootstrap.on_peer_info(other.info)
    one.advance()
    other.advance()


def test_three_empty_nodes_bootstrap_one_cluster() -> None:
    nodes = make_nodes()
    exchange(nodes[N1], nodes[N2])
    assert isinstance(nodes[N1].bootstrap.next_action(), WaitForPeers), "n3 may already be a voter in a running cluster"
    exchange(nodes[N1], nodes[N3])
    assert not nodes[N1].bootstrapped, "n2 could still be wiped and bootstrap a second cluster"
    for _ in range(2):
        exchange(nodes[N2], nodes[N3])
        exchange(nodes[N1], nodes[N2])
        exchange(nodes[N1], nodes[N3])
    assert all(node.bootstrapped for node in nodes.values())
    assert len({node.initial_members for node in nodes.values()}) == 1
    assert [member.instance_id for member in nodes[N1].initial_members] == [1, 2, 3]


def test_bootstrap_waits_for_all_members() -> None:
    nodes = make_nodes()
    for _ in range(5):
        exchange(nodes[N1], nodes[N2])
    assert nodes[N1].bootstrap.next_action() == WaitForPeers((N3,))
    assert not nodes[N1].initial_members


def test_wiped_node_joins_existing_cluster() -> None:
    nodes = make_nodes()
    for _ in range(3):
        exchange(nodes[N1], nodes[N2])
        exchange(nodes[N1], nodes[N3])
        exchange(nodes[N2], nodes[N3])
    wiped = Node(N3, 30)
    wiped.bootstrap.on_peer_info(nodes[N1].info)
    wiped.advance()
    assert wiped.joining_cluster == derive_cluster_id(nodes[N1].initial_members)


def test_restarted_initial_member_completes_bootstrap() -> None:
    nodes = make_nodes()
    for one, other in ((N1, N2), (N1, N3), (N2, N3), (N1, N2), (N1, N3)):
        exchange(nodes[one], nodes[other])
    nodes[N3].bootstrapped = False
    nodes[N3].restart()
    assert nodes[N1].bootstrapped
    exchange(nodes[N3], nodes[N1])
    assert nodes[N3].bootstrapped


def test_reports_mismatched_initial_cluster() -> None:
    one = Node(N1, 1)
    other = Node(N2, 2, {N1: "host:1", N2: "host:2"})
    one.bootstrap.on_peer_info(other.info)
    action = one.bootstrap.next_action()
    assert isinstance(action, BootstrapConflict)
    assert "the initial cluster of n2 (n1=host:1, n2=host:2) differs" in action.text


def test_detects_copied_data_directory() -> None:
    nodes = make_nodes()
    nodes[N3] = Node(N3, 1)
    for name in (N2, N3):
        nodes[N1].bootstrap.on_peer_info(nodes[name].info)
    assert isinstance(nodes[N1].bootstrap.next_action(), BootstrapConflict)


def test_ignores_unknown_nodes() -> None:
    node = Node(N1, 1)
    node.bootstrap.on_peer_info(BootstrapInfo(NodeId("n9"), 9, bootstrapped=True))
    assert node.bootstrap.next_action() == WaitForPeers((N2, N3))


def random_history(random: Random) -> Iterator[dict[NodeId, Node]]:
    """Yield the nodes after each step of a random history of report exchanges, restarts and wipes."""
    nodes = make_nodes()
    instance_id = 100
    wipes = random.choice((0, 1, 2, 6))
    for _ in range(120):
        name, other = random.sample(list(nodes), 2)
        match random.choice(("meet", "meet", "meet", "half", "late", "restart", "wipe")):
            case "meet":
                exchange(nodes[name], nodes[other])
            case "half":
                nodes[name].bootstrap.on_peer_info(nodes[other].info)
                nodes[name].advance()
            case "late":
                # Deliver a stale report.
                info = nodes[other].info
                exchange(nodes[other], nodes[next(member for member in nodes if member not in (name, other))])
                nodes[name].bootstrap.on_peer_info(info)
                nodes[name].advance()
            case "restart":
                nodes[name].restart()
            case "wipe" if wipes and random.random() < 0.3:
                wipes -= 1
                instance_id += 1
                nodes[name] = Node(name, instance_id)
        yield nodes


def test_no_second_cluster_while_majority_of_first_survives(seed_count: int) -> None:
    """Once a majority has bootstrapped, it may acknowledge writes that a second cluster would not have."""
    cluster_count = 0
    for seed in range(100 * seed_count):
        could_acknowledge: list[tuple[Member, ...]] = []
        for nodes in random_history(Random(seed)):
            bootstrapped = [node for node in nodes.values() if node.bootstrapped]
            assert all(
                node.member.instance_id in [member.instance_id for member in node.initial_members]
                for node in bootstrapped
            )
            alive = {node.member.instance_id for node in nodes.values()}
            for initial_members in [node.initial_members for node in bootstrapped]:
                if (
                    initial_members in could_acknowledge
                    or sum(node.initial_members == initial_members for node in bootstrapped) < 2
                ):
                    continue
                for other in could_acknowledge:
                    surviving = sum(member.instance_id in alive for member in other)
                    assert surviving < 2, (
                        f"second cluster formed while the first has {surviving} of 3 disks (seed {seed})"
                    )
                could_acknowledge.append(initial_members)
        cluster_count += len(could_acknowledge)
        for _ in range(4):
            for one, other in ((N1, N2), (N1, N3), (N2, N3)):
                exchange(nodes[one], nodes[other])
        # Without further faults, every node has bootstrapped or is joining the cluster.
        assert all(node.bootstrapped or node.joining_cluster for node in nodes.values()), f"seed {seed}"
    assert cluster_count


def test_duplicate_node_name_cannot_form_two_clusters() -> None:
    """Regression test: n1 bootstrapped on a report that n3 sent before it persisted the other n2."""
    one = Node(N1, 1)
    three = Node(N3, 3)
    two = Node(N2, 2)
    twin = Node(N2, 22)
    for duplicate in (two, twin):
        for other in (one, three):
            duplicate.bootstrap.on_peer_info(other.info)
        duplicate.advance()
    for node, peers in ((one, (twin, three)), (three, (one, two))):
        for other in peers:
            node.bootstrap.on_peer_info(other.info)
        node.advance()
    for other in (three, two):
        one.bootstrap.on_peer_info(other.info)
    one.advance()
    for other in (three, twin):
        three.bootstrap.on_peer_info(other.info)
    three.advance()
    assert not (one.bootstrapped and three.bootstrapped)


def test_no_bootstrap_while_member_lists_differ() -> None:
    """Two processes run as n2, and n1 and n3 each know a different one. Each pair would be a majority."""
    one = Node(N1, 1)
    three = Node(N3, 3)
    two = Node(N2, 2)
    twin = Node(N2, 22)
    peers_of = {one: (two, three), two: (one, three), three: (one, twin), twin: (one, three)}
    for _ in range(3):
        info = {node: node.info for node in peers_of}
        for node, others in peers_of.items():
            for other in others:
                node.bootstrap.on_peer_info(info[other])
            node.advance()
    assert one.initial_members == two.initial_members != three.initial_members == twin.initial_members
    assert not any(node.bootstrapped for node in peers_of)


def test_rejected_join_tries_next_known_cluster() -> None:
    late = Node(N3, 30)
    old_members = [Member(node, number, INITIAL[node]) for number, node in enumerate((N1, N2, N3), 1)]
    recovered_members = (Member(N1, 1, INITIAL[N1]),)
    late.bootstrap.on_peer_info(BootstrapInfo(N2, 2, "c-lost", tuple(old_members), bootstrapped=True))
    late.bootstrap.on_peer_info(BootstrapInfo(N1, 1, "c-saved", recovered_members, bootstrapped=True))
    attempted = []
    for _ in range(3):
        action = late.bootstrap.next_action()
        assert isinstance(action, JoinExisting)
        attempted.append(action.cluster)
        late.bootstrap.on_join_rejected(action.reported_by)
    assert attempted == ["c-lost", "c-saved", "c-lost"]
