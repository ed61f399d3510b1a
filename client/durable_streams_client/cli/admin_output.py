"""Tables and JSON documents for the output of the ``admin`` commands."""

import json
from collections.abc import Iterable, Mapping, Sequence

from durable_streams_client.cli.output import printable, table
from durable_streams_proto.v1.admin_pb2 import MemberStatus, OwnerUsage, StatusResponse
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeResponse, NodeStatusResponse

_ROLES: Mapping[int, str] = {
    NodeStatusResponse.FOLLOWER: "follower",
    NodeStatusResponse.CANDIDATE: "candidate",
    NodeStatusResponse.LEADER: "leader",
}
_GIB = 2**30
_NOT_CURRENT = "the contacted node could not reach a leader, so this information may be stale"


# --- Tables


def status_text(reply: StatusResponse) -> str:
    """Return a header, a row for each member, and a note for each member that is unreachable or not ready."""
    answer = sum(row.reachable for row in reply.members)
    leads = f"leader {reply.leader} in term {reply.term}" if reply.leader else f"no leader in term {reply.term}"
    lines = [f"cluster {reply.cluster}, {leads}; {answer} of {len(reply.members)} members reachable", ""]
    head = "NODE MEMBER ROLE STATE ADDRESS TERM FIRST LAST COMMITTED APPLIED LAG DISK VERSION"
    lines += table([head.split(" "), *map(_row, reply.members)])
    notes = [] if reply.leader_confirmed else [_NOT_CURRENT]
    for row in reply.members:
        if not row.reachable:
            notes.append(f"{row.member.node} is unreachable: {row.error}")
        notes += [f"{row.member.node} is not ready: {reason}" for reason in row.report.not_ready]
    return "\n".join([*lines, *([""] if notes else []), *map(printable, notes)]) + "\n"


def members_text(reply: StatusResponse) -> str:
    """Return a row for each member."""
    members = [row.member for row in reply.members]
    rows = [(each.node, _kind(each), each.address, str(each.instance_id)) for each in members]
    notes = [] if reply.leader_confirmed else ["", _NOT_CURRENT]
    return "\n".join([*table([("NODE", "MEMBER", "ADDRESS", "INSTANCE ID"), *rows]), *notes]) + "\n"


def usage_text(owners: Sequence[OwnerUsage]) -> str:
    """Return a row for each owner, or a notice if there are none."""
    if not owners:
        return "no streams have an owner; ownership is recorded only if the auth-file setting is used\n"
    rows = [(each.owner, str(each.streams), str(each.stored_bytes)) for each in owners]
    return "\n".join(table([("OWNER", "STREAMS", "BYTES"), *rows])) + "\n"


def _row(row: MemberStatus) -> Sequence[str]:
    member, report = row.member, row.report
    lag = str(row.lag) if row.HasField("lag") else "-"
    if not row.reachable:
        return member.node, _kind(member), "-", _state(row), member.address, "-", "-", "-", "-", "-", lag, "-", "-"
    disk = (
        f"{report.disk_free_bytes / _GIB:.1f} of {report.disk_size_bytes / _GIB:.1f} GiB free"
        if report.disk_size_bytes
        else "none"
    )
    indexes = (report.term, report.first_index, report.last_index, report.committed_index, report.applied_index)
    about = (member.node, _kind(member), _ROLES.get(report.role, "-"), _state(row), member.address)
    return *about, *map(str, indexes), lag, disk, report.version


def _kind(member: Member) -> str:
    if member.voter:
        return "voter"
    return "learner (auto-promote)" if member.auto_promote else "learner"


def _state(row: MemberStatus) -> str:
    if not row.reachable:
        return "unreachable"
    if row.report.draining:
        return "draining"
    return "not ready" if row.report.not_ready else "ready"


# --- JSON


def status_json(reply: StatusResponse) -> str:
    """Return the full status. The fields of an unreachable member are null."""
    members = [_member(row.member) | _figures(row) for row in reply.members]
    return _json(_about(reply) | {"members": members})


def members_json(reply: StatusResponse) -> str:
    """Return the membership."""
    summary = {"cluster": reply.cluster, "leader_confirmed": reply.leader_confirmed}
    return _json(summary | _listed(row.member for row in reply.members))


def change_json(reply: MemberChangeResponse) -> str:
    """Return the membership after a change."""
    return _json({"cluster": reply.cluster, "message": reply.message} | _listed(reply.members))


def usage_json(owners: Sequence[OwnerUsage]) -> str:
    """Return the storage use of each owner."""
    rows = [{"owner": each.owner, "streams": each.streams, "stored_bytes": each.stored_bytes} for each in owners]
    return _json({"owners": rows})


def leader_json(reply: StatusResponse) -> str:
    """Return the leader and its term."""
    return _json(_about(reply))


def _about(reply: StatusResponse) -> dict[str, object]:
    leader = reply.leader or None
    return {"cluster": reply.cluster, "leader": leader, "term": reply.term, "leader_confirmed": reply.leader_confirmed}


def _listed(members: Iterable[Member]) -> dict[str, object]:
    return {"members": [_member(member) for member in members]}


def _member(member: Member) -> dict[str, object]:
    return {
        "node": member.node,
        # A string, because JavaScript and jq would lose digits of a 63-bit number.
        "instance_id": str(member.instance_id),
        "address": member.address,
        "voter": member.voter,
        "auto_promote": member.auto_promote,
    }


def _figures(row: MemberStatus) -> dict[str, object]:
    report = row.report
    said: dict[str, object] = {
        "role": _ROLES.get(report.role),
        "ready": not report.not_ready,
        "not_ready": list(report.not_ready),
        "draining": report.draining,
        "term": report.term,
        "first_index": report.first_index,
        "last_index": report.last_index,
        "committed_index": report.committed_index,
        "applied_index": report.applied_index,
        "disk_free_bytes": report.disk_free_bytes,
        "disk_size_bytes": report.disk_size_bytes,
        "version": report.version,
    }
    if not row.reachable:
        said = dict.fromkeys(said)
    return {
        "reachable": row.reachable,
        "error": row.error or None,
        **said,
        "match_index": row.match_index if row.HasField("match_index") else None,
        "lag": row.lag if row.HasField("lag") else None,
    }


def _json(value: object) -> str:
    return json.dumps(value, indent=2) + "\n"
