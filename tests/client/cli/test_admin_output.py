"""Tests for the tables and JSON output of the ``admin`` commands."""

import json

import pytest

from durable_streams_client.cli import admin_output
from durable_streams_proto.v1.admin_pb2 import StatusResponse
from durable_streams_proto.v1.peer_pb2 import BucketStatus
from tests.client.fake_admin import GIB, status

# The expected tables are wider than the line limit.
# ruff: noqa: E501
STATUS = """\
cluster c-1, leader n1 in term 7; 2 of 3 members reachable

NODE  MEMBER                  ROLE      STATE        ADDRESS         TERM  FIRST  LAST  COMMITTED  APPLIED  LAG  DISK                    VERSION
n1    voter                   leader    ready        10.0.0.1:4439   7     100    1205  1204       1204     0    20.0 of 100.0 GiB free  0.1.0
n2    voter                   -         unreachable  10.0.0.2:4439   -     -      -     -          -        4    -                       -
n3    learner (auto-promote)  follower  not ready    [fd00::3]:4439  7     1      900   900        880      304  none                    0.1.0

n2 is unreachable: 10.0.0.2:4439: no answer within 2 s
n3 is not ready: leader: follower in term 7, no leader
"""
MEMBERS = """\
NODE  MEMBER                  ADDRESS         INSTANCE ID
n1    voter                   10.0.0.1:4439   9223372036854775783
n2    voter                   10.0.0.2:4439   2
n3    learner (auto-promote)  [fd00::3]:4439  3
"""
STALE_NOTICE = "the contacted node could not reach a leader, so this information may be stale\n"


def test_status() -> None:
    assert admin_output.status_text(status()) == STATUS


def test_status_of_several_shards() -> None:
    degraded = status()
    down = StatusResponse(shard=1, error="shard 1 is unavailable: no member has responded")
    degraded.shard = 0
    degraded.members[0].report.streams = 12
    response = StatusResponse(cluster="c-1", shards=[degraded, down])
    summary, shards, members, notes = admin_output.status_text(response).split("\n\n")
    assert summary == "deployment c-1; 1 of 2 shards available"
    assert shards.splitlines() == [
        "SHARD  STATE        LEADER  TERM  REACHABLE  STREAMS  CLUSTER",
        "0      degraded     n1      7     2 of 3     12       c-1",
        "1      unavailable  -       -     0 of 0     -        -",
    ]
    assert [line.split()[:2] for line in members.splitlines()[:2]] == [["SHARD", "NODE"], ["0", "n1"]]
    assert notes.startswith("n2 of shard 0 is unreachable")
    assert notes.endswith(f"{down.error}\n")
    document = json.loads(admin_output.status_json(response))
    assert [(shard["shard"], shard["state"], shard["streams"]) for shard in document["shards"]] == [
        (0, "degraded", 12),
        (1, "unavailable", None),
    ]
    assert json.loads(admin_output.status_json(degraded)) == document["shards"][0]


def test_members() -> None:
    assert admin_output.members_text(status()) == MEMBERS


def test_flags_stale_status() -> None:
    assert admin_output.members_text(status(leader_confirmed=False)) == f"{MEMBERS}\n{STALE_NOTICE}"
    response = status(leader_confirmed=False)
    response.leader = ""
    assert admin_output.status_text(response).startswith("cluster c-1, no leader in term 7; 2 of 3 members reachable\n")
    assert f"\n\n{STALE_NOTICE}n2 is unreachable" in admin_output.status_text(response)


def test_shows_draining_state() -> None:
    response = status()
    response.members[2].report.draining = True
    assert "  draining  " in admin_output.status_text(response)


def test_strips_control_characters() -> None:
    response = status()
    response.members[0].report.version = "\x1b[2J"
    response.members[1].error = "no\nanswer"
    assert admin_output.status_text(response).count("\n") == STATUS.count("\n")
    assert "\x1b" not in admin_output.status_text(response)


def test_status_json() -> None:
    document = json.loads(admin_output.status_json(status()))
    leader, unreachable, learner = document.pop("members")
    assert document == {
        "cluster": "c-1",
        "leader": "n1",
        "term": 7,
        "leader_confirmed": True,
        "write_mode": "writable",
        "unused_prefixes": [],
    }
    assert leader == {
        "node": "n1",
        "instance_id": "9223372036854775783",
        "address": "10.0.0.1:4439",
        "voter": True,
        "auto_promote": False,
        "reachable": True,
        "error": None,
        "role": "leader",
        "ready": True,
        "not_ready": [],
        "append_rejection": None,
        "overdue_operation": None,
        "draining": False,
        "term": 7,
        "first_index": 100,
        "last_index": 1205,
        "committed_index": 1204,
        "applied_index": 1204,
        "disk_free_bytes": 20 * GIB,
        "disk_size_bytes": 100 * GIB,
        "version": "0.1.0",
        "match_index": None,
        "lag": 0,
    }
    assert (unreachable["reachable"], unreachable["term"], unreachable["ready"], unreachable["lag"]) == (
        False,
        None,
        None,
        4,
    )
    assert unreachable.keys() == learner.keys() == leader.keys()


def test_status_shows_latest_bucket_state_and_problems_of_all_members() -> None:
    response = status()
    leader, _, learner = (row.report.bucket for row in response.members)
    leader.url = "s3://b/p"
    leader.prefix = "objects-1"
    leader.live_objects = 130
    leader.live_bytes = 2 * GIB
    learner.url = "s3://b/p"
    learner.prefix = "objects-0"
    learner.live_objects = 7
    summary = "bucket: s3://b/p, prefix objects-1, 130 live objects, 2,048.0 MiB"
    assert [line for line in admin_output.status_text(response).splitlines() if "bucket" in line] == [summary]

    leader.MergeFrom(BucketStatus(inherited_objects=5, upload_failing=True, lost_objects=2))
    learner.lost_objects = 2
    assert [line for line in admin_output.status_text(response).splitlines() if "bucket" in line] == [
        summary,
        "bucket: the old prefix is still needed for 5 inherited objects",
        "bucket: 2 objects are missing or damaged; the logs name them",
        "bucket: uploads are failing; the leader's log has the cause",
    ]
    assert json.loads(admin_output.status_json(response))["bucket"] == {
        "url": "s3://b/p",
        "prefix": "objects-1",
        "live_objects": 130,
        "live_bytes": 2 * GIB,
        "inherited_objects": 5,
        "upload_failing": True,
        "lost_objects": 2,
        "read_failing": False,
        "sweep_failing": False,
        "old_prefixes": [],
    }


@pytest.mark.parametrize(
    ("bucket", "next_step"),
    [
        (BucketStatus(lost_objects=1, upload_failing=True), "admin repair-bucket"),
        (BucketStatus(read_failing=True), "config check"),
        (BucketStatus(upload_failing=True), "config check"),
        (BucketStatus(sweep_failing=True), "config check"),
    ],
)
def test_status_fails_for_bucket_problem_of_any_shard(bucket: BucketStatus, next_step: str) -> None:
    response = two_shards()
    response.shards[1].members[0].report.bucket.inherited_objects = 1
    assert admin_output.bucket_failure(response) is None
    response.shards[1].members[0].report.bucket.MergeFrom(bucket)
    failure = admin_output.bucket_failure(response) or ""
    assert "shard 1. Next step" in failure
    assert next_step in failure


def two_shards() -> StatusResponse:
    response = StatusResponse(cluster="c-1", leader_confirmed=True, shards=[status(), status()])
    for number, shard in enumerate(response.shards):
        shard.shard = number
    return response


def test_status_names_the_mode_of_each_shard_if_they_differ() -> None:
    response = two_shards()
    first, second = (shard.members[0].report for shard in response.shards)
    first.write_mode = "writable"
    second.write_mode = "read-only"
    second.append_rejection = "this deployment is read-only"
    text = admin_output.status_text(response)
    assert "write mode: writable on shard 0, read-only on shard 1" in text
    assert "rejecting appends" not in text
    assert "read-only mode is on: shard 1. Next step" in str(admin_output.status_failure(response))


def test_status_sums_the_inherited_objects_of_all_shards() -> None:
    response = two_shards()
    for shard in response.shards:
        shard.members[0].report.bucket.inherited_objects = 3
    assert "6 inherited objects remain in total; keep all old prefixes" in admin_output.status_text(response)


def test_status_lists_unused_prefixes() -> None:
    response = two_shards()
    response.unused_prefixes.append("s3://b/p/objects-0")
    assert "no longer needs s3://b/p/objects-0\n" in admin_output.status_text(response)
    assert json.loads(admin_output.status_json(response))["unused_prefixes"] == ["s3://b/p/objects-0"]


def test_advises_starting_members_only_if_some_are_unreachable() -> None:
    advice = "start the unreachable members"
    response = status(leader_confirmed=False)
    assert advice in str(admin_output.status_failure(response))

    response.members[1].reachable = True
    assert "no confirmed leader. Next step: all members are reachable" in str(admin_output.status_failure(response))

    response.shard = 0
    silent_shard = StatusResponse(shard=1, error="shard 1 is unavailable: no member has responded")
    assert advice in str(admin_output.status_failure(StatusResponse(shards=[response, silent_shard])))
