"""Tests for the tables and JSON output of the ``admin`` commands."""

import json

from durable_streams_client.cli import admin_output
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
OUTDATED = "the contacted node could not reach a leader, so this information may be stale\n"


def test_status() -> None:
    assert admin_output.status_text(status()) == STATUS


def test_members() -> None:
    assert admin_output.members_text(status()) == MEMBERS


def test_what_may_be_out_of_date_says_so() -> None:
    assert admin_output.members_text(status(current=False)) == f"{MEMBERS}\n{OUTDATED}"
    said = status(current=False)
    said.leader = ""
    assert admin_output.status_text(said).startswith("cluster c-1, no leader in term 7; 2 of 3 members reachable\n")
    assert f"\n\n{OUTDATED}n2 is unreachable" in admin_output.status_text(said)


def test_a_node_that_drains_is_not_only_not_ready() -> None:
    said = status()
    said.members[2].report.draining = True
    assert "  draining  " in admin_output.status_text(said)


def test_what_a_node_says_does_not_move_the_cursor() -> None:
    said = status()
    said.members[0].report.version = "\x1b[2J"
    said.members[1].error = "no\nanswer"
    assert admin_output.status_text(said).count("\n") == STATUS.count("\n")
    assert "\x1b" not in admin_output.status_text(said)


def test_status_for_programs() -> None:
    said = json.loads(admin_output.status_json(status()))
    leader, silent, learner = said.pop("members")
    assert said == {"cluster": "c-1", "leader": "n1", "term": 7, "leader_confirmed": True}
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
    assert (silent["reachable"], silent["term"], silent["ready"], silent["lag"]) == (False, None, None, 4)
    assert silent.keys() == learner.keys() == leader.keys()
