"""Tests for ``durable-streams admin`` against fake nodes: failover between targets, output and exit codes."""

import json
import socket

import grpc
import pytest

from durable_streams_client.admin import client as admin_client
from durable_streams_client.cli import main as command
from durable_streams_proto.v1.admin_pb2 import OwnerUsage, ShardWriteMode
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeRequest, MemberChangeResponse
from tests.client.fake_admin import N1, N2, N3, FakeAdminNode, serve_nodes, status

DONE = MemberChangeResponse.DONE
NO_LEADER = MemberChangeResponse.NO_LEADER


def run(*argv: str, environ: dict[str, str] | None = None) -> int:
    return command.main(["admin", *argv], environ or {})


@pytest.fixture
def closed_address() -> str:
    """Return an address on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


# --- Storage usage


def test_usage_is_paginated_and_sorted_by_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeAdminNode()
    node.owners = [OwnerUsage(owner=f"i {number:04}", streams=1, stored_bytes=number) for number in range(2000)]
    with serve_nodes(node) as target:
        assert run("owners", "--target", target) == 0
        header, first, *_, last = capsys.readouterr().out.splitlines()
        assert (header.split(), first.split(), last.split()) == (
            ["OWNER", "STREAMS", "BYTES"],
            ["i", "1999", "1", "1999"],
            ["i", "0000", "1", "0"],
        )
        assert run("owners", "-o", "json", "--target", target) == 0
        owners = json.loads(capsys.readouterr().out)["owners"]
        assert len(owners) == 2000
        assert owners[0] == {"owner": "i 1999", "streams": 1, "stored_bytes": 1999}
        node.owners = []
        assert run("owners", "--target", target) == 0
    assert "auth-file" in capsys.readouterr().out


# --- Exit code of status


@pytest.mark.parametrize("is_sharded", [False, True])
def test_status_fails_while_appends_are_rejected(is_sharded: bool, capsys: pytest.CaptureFixture[str]) -> None:
    response = status()
    response.members[0].report.append_rejection = "the disk is full"
    if is_sharded:
        response.shard = 1
    with serve_nodes(FakeAdminNode(status_response=response)) as target:
        assert run("status", "--target", target) == 1
        out, err = capsys.readouterr()
        assert "is rejecting appends: the disk is full" in out
        assert "leader    rejecting appends" in out
        assert f"appends are rejected{': shard 1' if is_sharded else ''}. Next step" in err
        assert run("status", "-o", "json", "--target", target) == 1
        assert json.loads(capsys.readouterr().out)["members"][0]["append_rejection"] == "the disk is full"


def test_status_fails_while_storage_is_stalled(capsys: pytest.CaptureFixture[str]) -> None:
    response = status()
    response.members[0].report.overdue_operation = "fsync has not finished after 9 s"
    with serve_nodes(FakeAdminNode(status_response=response)) as target:
        assert run("status", "--target", target) == 1
        out, err = capsys.readouterr()
        assert "storage stalled" in out
        assert "storage is stalled on n1 (fsync has not finished after 9 s). Next step" in err


def test_status_fails_without_a_confirmed_leader(capsys: pytest.CaptureFixture[str]) -> None:
    with serve_nodes(FakeAdminNode(status_response=status(leader_confirmed=False))) as target:
        assert run("status", "--target", target) == 1
    out, err = capsys.readouterr()
    assert "2 of 3 members reachable" in out
    assert "no confirmed leader. Next step" in err


# --- Write mode


def test_read_only_off_refuses_targets_of_different_deployments(
    closed_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    other = status()
    other.cluster = "c-2"
    new = FakeAdminNode(status_response=status())
    old = FakeAdminNode(status_response=other)
    with serve_nodes(new, old) as targets:
        assert run("read-only", "off", "--target", targets) == 1
        assert f"{old.target}: c-2" in capsys.readouterr().err
        assert new.mode_requests == old.mode_requests == []
        assert run("read-only", "off", "--target", f"{closed_address},{new.target}") == 0
    assert capsys.readouterr().out == "write mode: writable\n"


def test_read_only_names_the_shard_that_is_down(capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeAdminNode(status_response=status())
    node.shard_modes = [ShardWriteMode(mode="read-only"), ShardWriteMode(error="no leader")]
    with serve_nodes(node) as target:
        assert run("read-only", "on", "--target", target) == 1
    assert "1 of 2 shards did not confirm the mode read-only: shard 1: no leader" in capsys.readouterr().err


# --- Target selection


def test_tries_targets_in_order(closed_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    not_joined = FakeAdminNode()
    healthy = FakeAdminNode(status_response=status())
    spare = FakeAdminNode(status_response=status())
    with serve_nodes(not_joined, healthy, spare) as targets:
        assert run("status", "--target", f"{closed_address},{targets}") == 0
    assert capsys.readouterr().out.startswith("cluster c-1, leader n1 in term 7; 2 of 3 members reachable\n")
    assert (len(not_joined.status_requests), len(healthy.status_requests), len(spare.status_requests)) == (1, 1, 0)


def test_uses_stale_status_only_as_fallback(capsys: pytest.CaptureFixture[str]) -> None:
    stale = FakeAdminNode(status_response=status(leader_confirmed=False))
    confirmed = FakeAdminNode(status_response=status())
    with serve_nodes(stale, confirmed) as targets:
        assert run("members", "-o", "json", "--target", targets) == 0
        assert json.loads(capsys.readouterr().out)["leader_confirmed"] is True
        assert run("members", "-o", "json", "--target", stale.target) == 0
        assert json.loads(capsys.readouterr().out)["leader_confirmed"] is False
    assert [request.members_only for request in stale.status_requests] == [True, True]


def test_fails_when_no_node_is_available(closed_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    not_joined = FakeAdminNode()
    with serve_nodes(not_joined) as target:
        for action in (["status"], ["remove", "n2"]):
            assert run(*action, "--target", closed_address) == 1
            output = capsys.readouterr()
            assert output.out == ""
            assert f"no node is available: {closed_address}: " in output.err
            assert "Next step: pass the --grpc addresses of running nodes" in output.err
        assert run("status", "--target", target) == 1
    assert "UNAVAILABLE: this node has not joined a cluster yet: waits for n2" in capsys.readouterr().err


def test_reads_target_from_environment(capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeAdminNode(status_response=status())
    with serve_nodes(node) as target:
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
            MemberChangeRequest(remove="n3", remove_instance_id=N3.instance_id),
            [N1, N2],
            "n3 was removed from the cluster. You can stop its process and delete its data directory\n",
        ),
    ],
)
def test_membership_change(
    argv: list[str],
    change: MemberChangeRequest,
    members: list[Member],
    expected: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = FakeAdminNode(MemberChangeResponse(result=DONE, cluster="c-1", members=members), status_response=status())
    with serve_nodes(node) as target:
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
    assert node.change_requests == [change, change]


def test_does_not_send_removal_of_unknown_member(capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeAdminNode(MemberChangeResponse(result=DONE), status_response=status())
    with serve_nodes(node) as target:
        assert run("remove", "n4", "--target", target) == 1
    assert "no member has this name" in capsys.readouterr().err
    assert not node.change_requests


def test_retries_change_while_there_is_no_leader(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(admin_client, "RETRY_INTERVAL_S", 0.01)
    leaderless = MemberChangeResponse(result=NO_LEADER, message="no known leader")
    first = FakeAdminNode(leaderless)
    second = FakeAdminNode(
        leaderless, MemberChangeResponse(result=NO_LEADER), MemberChangeResponse(result=DONE, members=[N1])
    )
    with serve_nodes(first, second) as targets:
        assert run("promote", "n2", "--target", targets) == 0
        assert (len(first.change_requests), len(second.change_requests)) == (3, 3)
        assert run("promote", "n2", "--target", first.target, "--timeout", "200ms") == 1
    output = capsys.readouterr().err
    assert "timed out after 0.2 s; nothing was changed: no known leader. Next step: check with" in output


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
def test_does_not_retry_rejected_or_ambiguous_change(
    reply: MemberChangeResponse | grpc.StatusCode, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeAdminNode(reply)
    other = FakeAdminNode(reply)
    with serve_nodes(node, other) as targets:
        assert run("promote", "n2", "--target", targets) == 1
    output = capsys.readouterr()
    assert expected in output.err
    assert output.out == ""
    is_safe_to_retry = reply is grpc.StatusCode.UNIMPLEMENTED
    assert (len(node.change_requests), len(other.change_requests)) == (1, int(is_safe_to_retry))


def test_strips_control_characters_from_errors(capsys: pytest.CaptureFixture[str]) -> None:
    with serve_nodes(
        FakeAdminNode(MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="\x1b[2Jno\n"))
    ) as target:
        assert run("promote", "n2", "--target", target) == 1
    assert capsys.readouterr().err == "durable-streams: error:  [2Jno \n"


def test_transfer_reports_new_leader(capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeAdminNode(MemberChangeResponse(result=DONE), status_response=status())
    with serve_nodes(node) as target:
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
    assert node.change_requests == [MemberChangeRequest(transfer=transferee) for transferee in ("", "n1", "n2")]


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
    output = capsys.readouterr().out
    assert "examples:\n" in output
    assert "exit codes: 0 success, 1 rejected" in output
    if action:
        assert "(default DURABLE_STREAMS_TARGET, else" in " ".join(output.split())


def test_admin_appears_in_help_and_suggestions(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--help"]) == 0
    assert "durable-streams admin status" in capsys.readouterr().out
    assert command.main(["admni"]) == 2
    assert "did you mean 'admin'?" in capsys.readouterr().err
