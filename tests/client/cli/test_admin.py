"""Tests for ``durable-streams admin`` against fake nodes: failover between targets, output and exit codes."""

import json
import socket

import grpc
import pytest

from durable_streams_client.admin import client as admin_client
from durable_streams_client.cli import main as command
from durable_streams_proto.v1.admin_pb2 import OwnerUsage
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeRequest, MemberChangeResponse
from tests.client.fake_admin import N1, N2, N3, Node, listening, status

DONE, NO_LEADER = MemberChangeResponse.DONE, MemberChangeResponse.NO_LEADER


def run(*argv: str, environ: dict[str, str] | None = None) -> int:
    return command.main(["admin", *argv], environ or {})


@pytest.fixture
def closed_address() -> str:
    """Return an address on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


# --- Storage usage


def test_usage_is_gathered_and_the_most_comes_first(capsys: pytest.CaptureFixture[str]) -> None:
    node = Node()
    node.owners = [OwnerUsage(owner=f"i {number:04}", streams=1, stored_bytes=number) for number in range(2000)]
    with listening(node) as target:
        assert run("usage", "--target", target) == 0
        head, first, *_, last = capsys.readouterr().out.splitlines()
        assert (head.split(), first.split(), last.split()) == (
            ["OWNER", "STREAMS", "BYTES"],
            ["i", "1999", "1", "1999"],
            ["i", "0000", "1", "0"],
        )
        assert run("usage", "-o", "json", "--target", target) == 0
        owners = json.loads(capsys.readouterr().out)["owners"]
        assert len(owners) == 2000
        assert owners[0] == {"owner": "i 1999", "streams": 1, "stored_bytes": 1999}
        node.owners = []
        assert run("usage", "--target", target) == 0
    assert "auth-file" in capsys.readouterr().out


# --- Target selection


def test_nodes_are_asked_one_after_the_other(closed_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    waits, serves, spare = Node(), Node(said=status()), Node(said=status())
    with listening(waits, serves, spare) as targets:
        assert run("status", "--target", f"{closed_address},{targets}") == 0
    assert capsys.readouterr().out.startswith("cluster c-1, leader n1 in term 7; 2 of 3 members reachable\n")
    assert (len(waits.looked), len(serves.looked), len(spare.looked)) == (1, 1, 0)


def test_a_node_without_a_leader_is_believed_when_no_other_knows_better(capsys: pytest.CaptureFixture[str]) -> None:
    outdated, current = Node(said=status(current=False)), Node(said=status())
    with listening(outdated, current) as targets:
        assert run("members", "-o", "json", "--target", targets) == 0
        assert json.loads(capsys.readouterr().out)["leader_confirmed"] is True
        assert run("members", "-o", "json", "--target", outdated.target) == 0
        assert json.loads(capsys.readouterr().out)["leader_confirmed"] is False
    assert [request.members_only for request in outdated.looked] == [True, True]


def test_nobody_answers(closed_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    waits = Node()
    with listening(waits) as target:
        for action in (["status"], ["remove", "n2"]):
            assert run(*action, "--target", closed_address) == 1
            said = capsys.readouterr()
            assert said.out == ""
            assert f"no node is available: {closed_address}: " in said.err
            assert "Next step: pass the --grpc addresses of running nodes" in said.err
        assert run("status", "--target", target) == 1
    assert "UNAVAILABLE: this node has not joined a cluster yet: waits for n2" in capsys.readouterr().err


def test_the_environment_names_the_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    node = Node(said=status())
    with listening(node) as target:
        assert run("status", environ={"DURABLE_STREAMS_TARGET": target}) == 0
    assert run("status", environ={"DURABLE_STREAMS_TARGET": "https://a/"}) == 2
    assert "environment DURABLE_STREAMS_TARGET: 'https://a/' is not HOST:PORT" in capsys.readouterr().err


# --- Membership changes


@pytest.mark.parametrize(
    ("argv", "change", "members", "expected"),
    [
        (
            ["add", "n3=[fd00::3]:4439"],
            MemberChangeRequest(join=Member(node="n3", address="[fd00::3]:4439", auto_promote=True)),
            [N1, N2, N3],
            "n3 is a learner and will be promoted when it has caught up: see durable-streams admin status\n",
        ),
        (
            ["add", "--learner", "n3=c:4439"],
            MemberChangeRequest(join=Member(node="n3", address="c:4439")),
            [N1, N2, Member(node="n3", instance_id=3)],
            "n3 is a learner. To promote it, run: durable-streams admin promote n3\n",
        ),
        (["promote", "n2"], MemberChangeRequest(promote="n2"), [N1, N2], "n2 is a voter\n"),
        (
            ["remove", "n3"],
            MemberChangeRequest(remove="n3"),
            [N1, N2],
            "n3 was removed from the cluster. You can stop its process and delete its data directory\n",
        ),
    ],
)
def test_a_change(
    argv: list[str],
    change: MemberChangeRequest,
    members: list[Member],
    expected: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = Node(MemberChangeResponse(result=DONE, cluster="c-1", members=members))
    with listening(node) as target:
        assert run(*argv, "--target", target) == 0
        assert capsys.readouterr().out == expected
        assert run(*argv, "--target", target, "-o", "json") == 0
    assert json.loads(capsys.readouterr().out)["members"][0] == {
        "node": "n1",
        "instance_id": str(2**63 - 25),
        "address": "10.0.0.1:4439",
        "voter": True,
        "auto_promote": False,
    }
    assert node.asked == [change, change]


def test_without_a_leader_it_asks_again(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(admin_client, "AGAIN_S", 0.01)
    leaderless = MemberChangeResponse(result=NO_LEADER, message="no known leader")
    one = Node(leaderless)
    two = Node(leaderless, MemberChangeResponse(result=NO_LEADER), MemberChangeResponse(result=DONE, members=[N1]))
    with listening(one, two) as targets:
        assert run("remove", "n2", "--target", targets) == 0
        assert (len(one.asked), len(two.asked)) == (3, 3)
        assert run("remove", "n2", "--target", one.target, "--timeout", "200ms") == 1
    said = capsys.readouterr().err
    assert "timed out after 0.2 s; nothing was changed: no known leader. Next step: check with" in said


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (
            MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="the last voter cannot be removed"),
            "error: the last voter cannot be removed\n",
        ),
        (
            MemberChangeResponse(result=MemberChangeResponse.UNKNOWN, message="timed out"),
            "error: outcome unknown: timed out. Next step: check the result with durable-streams admin members\n",
        ),
        (grpc.StatusCode.INVALID_ARGUMENT, "error: invalid request: injected failure\n"),
        (grpc.StatusCode.INTERNAL, "error: outcome unknown: "),
        (grpc.StatusCode.UNIMPLEMENTED, "error: no node is available: "),
    ],
)
def test_what_is_not_done_or_not_known_is_asked_of_nobody_else(
    reply: MemberChangeResponse | grpc.StatusCode, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    node, other = Node(reply), Node(reply)
    with listening(node, other) as targets:
        assert run("promote", "n2", "--target", targets) == 1
    said = capsys.readouterr()
    assert expected in said.err
    assert said.out == ""
    nothing_was_asked = reply is grpc.StatusCode.UNIMPLEMENTED
    assert (len(node.asked), len(other.asked)) == (1, int(nothing_was_asked))


def test_what_a_node_says_does_not_move_the_cursor(capsys: pytest.CaptureFixture[str]) -> None:
    with listening(Node(MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="\x1b[2Jno\n"))) as target:
        assert run("remove", "n2", "--target", target) == 1
    assert capsys.readouterr().err == "durable-streams: error:  [2Jno \n"


def test_a_transfer_says_who_leads_then(capsys: pytest.CaptureFixture[str]) -> None:
    node = Node(MemberChangeResponse(result=DONE), said=status())
    with listening(node) as target:
        assert run("transfer", "--target", target) == 0
        assert capsys.readouterr().out == "n1 is the leader in term 7\n"
        assert run("transfer", "n1", "-o", "json", "--target", target) == 0
        assert json.loads(capsys.readouterr().out) == {
            "cluster": "c-1",
            "leader": "n1",
            "term": 7,
            "leader_confirmed": True,
        }
        assert run("transfer", "n2", "--target", target) == 1
    assert "the leader in term 7 is n1, not n2. Next step: retry the transfer" in capsys.readouterr().err
    assert node.asked == [MemberChangeRequest(transfer=to) for to in ("", "n1", "n2")]


# --- Command line


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ([], "required: ACTION"),
        (["stauts"], "invalid choice: 'stauts'"),
        (["status", "extra"], "unrecognized arguments: extra"),
        (["add", "n4"], "'n4' is not NODE=HOST:PEERPORT, like n4=10.0.0.4:4439"),
        (["add", "n4=d"], "'d' is not HOST:PORT of the node's peer listener"),
        (["add", "n4=d:0"], "'d:0' is not HOST:PORT"),
        (["promote"], "required: NODE"),
        (["status", "--target", "http://a:4438"], "'http://a:4438' is not HOST:PORT of a node's --grpc listener"),
        (["status", "--target", " ,"], "no address given"),
        (["status", "--timeout", "20"], "'20' is not a valid duration (examples: 500ms, 30s, 2m, 12h, 7d)"),
        (["status", "-o", "xml"], "invalid choice: 'xml'"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["admin", *argv]) == 2
    out, err = capsys.readouterr()
    assert expected in err
    assert out == ""


@pytest.mark.parametrize("action", [[], ["status"], ["members"], ["add"], ["promote"], ["remove"], ["transfer"]])
def test_help(action: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["admin", *action, "--help"]) == 0
    said = capsys.readouterr().out
    assert "examples:\n" in said
    assert "exit codes: 0 success, 1 rejected" in said
    if action:
        assert "(default DURABLE_STREAMS_TARGET, else" in " ".join(said.split())


def test_the_command_knows_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--help"]) == 0
    assert "durable-streams admin status" in capsys.readouterr().out
    assert command.main(["admni"]) == 2
    assert "did you mean 'admin'?" in capsys.readouterr().err
