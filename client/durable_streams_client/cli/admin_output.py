"""Tables and JSON documents for the output of the ``admin`` commands."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import partial

from durable_streams_client.cli.output import format_table_lines, printable
from durable_streams_proto.v1.admin_pb2 import MemberStatus, OwnerUsage, StatusResponse
from durable_streams_proto.v1.peer_pb2 import BucketStatus, Member, MemberChangeResponse, NodeStatusResponse

_ROLES: Mapping[int, str] = {
    NodeStatusResponse.FOLLOWER: "follower",
    NodeStatusResponse.CANDIDATE: "candidate",
    NodeStatusResponse.LEADER: "leader",
}
_READ_ONLY_MODES = ("read-only", "sealed")
_GIB = 2**30
_STALE_NOTICE = "the contacted node could not reach a leader, so this information may be stale"
_BUNDLE_NOTICE = (
    "The bundle contains settings, addresses and log lines, which may include stream paths. "
    "Review it before sharing it."
)


# --- Tables


def status_text(response: StatusResponse) -> str:
    """Return a header, a row for each member, and a note for each problem of a member."""
    header = "NODE MEMBER ROLE STATE ADDRESS TERM FIRST LAST COMMITTED APPLIED LAG DISK VERSION"
    notes = []
    for group in _groups(response):
        notes += _group_notes(group) + _bucket_notes(group)
        for row in group.members:
            name = f"{row.member.node} of shard {group.shard}" if group.HasField("shard") else row.member.node
            if not row.reachable:
                notes.append(f"{name} is unreachable: {row.error}")
            if row.report.append_rejection and row.report.write_mode not in _READ_ONLY_MODES:
                notes.append(f"{name} is rejecting appends: {row.report.append_rejection}")
            notes += [f"{name} is not ready: {reason}" for reason in row.report.not_ready]
    if is_read_only(response):
        notes.append(describe_write_modes([_write_mode(group) or "unknown" for group in _groups(response)]))
    notes += _old_prefix_notes(response)
    table = _member_table(response, header.split(" "), _status_row)
    return _join_sections(*_status_summary(response), table, [*map(printable, notes)])


def status_failure(response: StatusResponse) -> str | None:
    """Return the worst problem, or None if every Raft group has a leader, working storage, and admits appends."""
    describe = partial(_describe_failure, response)
    for group in _groups(response):
        for row in group.members:
            if row.report.overdue_operation:
                problem = f"storage is stalled on {row.member.node} ({printable(row.report.overdue_operation)})"
                return describe(problem, [group], "check that node's disk, and do not restart other members meanwhile")
    if leaderless := [group for group in _groups(response) if not group.leader_confirmed]:
        return describe("no confirmed leader", leaderless, _advise_on_missing_leader(leaderless))
    if sealed := [group for group in _groups(response) if _write_mode(group) == "sealed"]:
        next_step = "switch to the successor, or see --unseal in durable-streams admin read-only --help"
        return describe("sealed for a final backup", sealed, next_step)
    if read_only := [group for group in _groups(response) if is_read_only(group)]:
        return describe("read-only mode is on", read_only, "to accept writes, run durable-streams admin read-only off")
    if rejecting := [group for group in _groups(response) if _is_rejecting_appends(group)]:
        return describe("appends are rejected", rejecting, "remove the cause that the status reports")
    return bucket_failure(response)


def _advise_on_missing_leader(groups: Sequence[StatusResponse]) -> str:
    # A shard from which no member has responded has no rows.
    if all(group.members and all(row.reachable for row in group.members) for group in groups):
        return "all members are reachable, so repeat this command; if there is still no leader, check their logs"
    return "start the unreachable members"


def bucket_failure(response: StatusResponse) -> str | None:
    """Return the worst problem with the bucket, or None if no member reports one."""
    groups = [group for group in _groups(response) if _bucket_problems(group)]
    if lost := [group for group in groups if any(row.report.bucket.lost_objects for row in group.members)]:
        next_step = "put them back from a backup with durable-streams admin repair-bucket REPOSITORY"
        return _describe_failure(response, "objects are missing from the bucket or damaged", lost, next_step)
    if groups:
        next_step = "run durable-streams config check with the flags and the environment of a node"
        return _describe_failure(response, "requests to the bucket are failing", groups, next_step)
    return None


def _describe_failure(response: StatusResponse, problem: str, groups: Sequence[StatusResponse], next_step: str) -> str:
    shards = ", ".join(f"shard {group.shard}" for group in groups)
    summary = f"{problem}: {shards}" if _is_sharded(response) else problem
    return f"{summary}. Next step: {next_step}"


def is_sealed(response: StatusResponse) -> bool:
    """Return whether every shard that has responded is sealed."""
    groups = [group for group in _groups(response) if any(member.reachable for member in group.members)]
    return all(_write_mode(group) == "sealed" for group in groups)


def has_seals(response: StatusResponse, seal_ids: Sequence[str]) -> bool:
    """Return whether every shard that has responded has the given seal. ``seal_ids`` is indexed by shard number."""
    for group, seal_id in zip(_groups(response), seal_ids, strict=False):
        report = _latest_report(group)
        if report is not None and report.seal_id != seal_id:
            return False
    return True


def is_read_only(response: StatusResponse) -> bool:
    """Return whether any shard in the response is known to be read-only or sealed."""
    return any(_write_mode(group) in _READ_ONLY_MODES for group in _groups(response))


def list_write_modes(response: StatusResponse) -> set[str]:
    """Return the write modes of the shards. The mode of a shard that has not responded is an empty string."""
    return {_write_mode(group) or "" for group in _groups(response)}


def describe_write_modes(modes: Sequence[str]) -> str:
    """Return a line with the common write mode of the shards, or with the mode of each if they differ."""
    if len(set(modes)) == 1:
        return f"write mode: {modes[0]}"
    return "write mode: " + ", ".join(f"{mode} on shard {shard}" for shard, mode in enumerate(modes))


def members_text(response: StatusResponse) -> str:
    """Return a row for each member."""
    table = _member_table(response, ("NODE", "MEMBER", "ADDRESS", "INSTANCE ID"), _membership_row)
    return _join_sections(table, [printable(note) for group in _groups(response) for note in _group_notes(group)])


def usage_text(owners: Sequence[OwnerUsage]) -> str:
    """Return a row for each owner, or a notice if there are none."""
    if not owners:
        return "no streams have an owner; ownership is recorded only if the auth-file setting is used\n"
    rows = [(usage.owner, str(usage.streams), str(usage.stored_bytes)) for usage in owners]
    return "\n".join(format_table_lines([("OWNER", "STREAMS", "BYTES"), *rows])) + "\n"


def doctor_text(files: Mapping[str, Iterable[str]], failures: Mapping[str, str], file: str) -> str:
    """Return a line for each node in a support bundle and for each unreachable address, then the bundle's path."""
    lines = [f"{node}: {', '.join(sorted(texts))}" for node, texts in sorted(files.items())]
    lines += [f"{target} is unreachable: {reason}" for target, reason in sorted(failures.items())]
    return "".join(f"{printable(line)}\n" for line in [*lines, f"written: {file}", _BUNDLE_NOTICE])


def _groups(response: StatusResponse) -> Sequence[StatusResponse]:
    """Return the status of each Raft group in a response."""
    return response.shards or [response]


def _is_sharded(response: StatusResponse) -> bool:
    return _groups(response)[0].HasField("shard")


def _join_sections(*sections: Sequence[str]) -> str:
    return "\n".join("".join(f"{line}\n" for line in section) for section in sections if section)


def _status_summary(response: StatusResponse) -> list[Sequence[str]]:
    if not _is_sharded(response):
        leader = f"leader {response.leader}" if response.leader else "no leader"
        members = f"{_count_reachable(response)} members reachable"
        return [[f"cluster {response.cluster}, {leader} in term {response.term}; {members}"]]
    header = ("SHARD", "STATE", "LEADER", "TERM", "REACHABLE", "STREAMS", "CLUSTER")
    table = format_table_lines([header, *map(_shard_row, _groups(response))])
    if not response.shards:
        return [table]
    available = sum(shard.leader_confirmed for shard in response.shards)
    return [[f"deployment {response.cluster or '-'}; {available} of {len(response.shards)} shards available"], table]


def _shard_row(shard: StatusResponse) -> Sequence[str]:
    leader = shard.leader or "-"
    streams = _count_streams(shard)
    counts = (str(shard.term or "-"), _count_reachable(shard), "-" if streams is None else str(streams))
    return str(shard.shard), _shard_state(shard), leader, *counts, shard.cluster or "-"


def _shard_state(shard: StatusResponse) -> str:
    if not shard.leader_confirmed:
        return "unavailable"
    if (mode := _write_mode(shard)) and mode in _READ_ONLY_MODES:
        return mode
    if _is_rejecting_appends(shard):
        return "rejecting appends"
    if _bucket_problems(shard):
        return "degraded"
    return "healthy" if all(_state(row) == "ready" for row in shard.members) else "degraded"


def _is_rejecting_appends(group: StatusResponse) -> bool:
    return any(row.report.append_rejection for row in group.members)


def _count_reachable(group: StatusResponse) -> str:
    return f"{sum(row.reachable for row in group.members)} of {len(group.members)}"


def _latest_report(group: StatusResponse) -> NodeStatusResponse | None:
    """Return the report of the most up-to-date member, or None if no member responded."""
    reports = [row.report for row in group.members if row.reachable]
    return max(reports, key=lambda report: report.applied_index, default=None)


def _count_streams(shard: StatusResponse) -> int | None:
    return report.streams if (report := _latest_report(shard)) else None


def _write_mode(group: StatusResponse) -> str | None:
    return report.write_mode if (report := _latest_report(group)) else None


def _group_notes(group: StatusResponse) -> list[str]:
    if group.leader_confirmed:
        return []
    return [group.error or (f"shard {group.shard}: {_STALE_NOTICE}" if group.HasField("shard") else _STALE_NOTICE)]


def _merge_bucket_status(group: StatusResponse) -> BucketStatus | None:
    """Return the bucket status of the most up-to-date member with the problems of all, or None without a bucket."""
    reports = [row.report for row in group.members if row.report.HasField("bucket")]
    if not reports:
        return None
    merged = copy(max(reports, key=lambda report: report.applied_index).bucket)
    merged.upload_failing = any(report.bucket.upload_failing for report in reports)
    merged.read_failing = any(report.bucket.read_failing for report in reports)
    merged.sweep_failing = any(report.bucket.sweep_failing for report in reports)
    merged.lost_objects = max(report.bucket.lost_objects for report in reports)
    return merged


def _bucket_problems(group: StatusResponse) -> list[str]:
    if (bucket := _merge_bucket_status(group)) is None:
        return []
    problems = []
    if bucket.lost_objects:
        problems.append(f"{bucket.lost_objects} objects are missing or damaged; the logs name them")
    if nodes := [row.member.node for row in group.members if row.report.bucket.read_failing]:
        problems.append(f"reads are failing on {', '.join(nodes)}; the logs have the cause")
    if bucket.upload_failing:
        problems.append("uploads are failing; the leader's log has the cause")
    if bucket.sweep_failing:
        problems.append("sweeps are failing; the leader's log has the cause")
    return problems


def _bucket_notes(group: StatusResponse) -> list[str]:
    if (bucket := _merge_bucket_status(group)) is None:
        return []
    size = f"{bucket.live_objects} live objects, {bucket.live_bytes / 2**20:,.1f} MiB"
    notes = [f"{bucket.url}, prefix {bucket.prefix or '-'}, {size}"]
    if bucket.inherited_objects:
        notes.append(f"the old prefix is still needed for {bucket.inherited_objects} inherited objects")
    notes += _bucket_problems(group)
    name = f"bucket of shard {group.shard}" if group.HasField("shard") else "bucket"
    return [f"{name}: {note}" for note in notes]


def _old_prefix_notes(response: StatusResponse) -> list[str]:
    if urls := response.unused_prefixes:
        advice = "you can remove these prefixes once the old cluster is discarded, unless another copy of it uses them"
        return [*(f"bucket: this deployment no longer needs {url}" for url in urls), f"bucket: {advice}"]
    if count := sum(bucket.inherited_objects for bucket in map(_merge_bucket_status, response.shards) if bucket):
        return [f"bucket: {count} inherited objects remain in total; keep all old prefixes, because shards share them"]
    return []


def _member_table(
    response: StatusResponse, header: Sequence[str], cells: Callable[[MemberStatus], Sequence[str]]
) -> Sequence[str]:
    """Return a table of the members of all groups. It has a SHARD column only if the deployment has several shards."""
    rows = [(str(group.shard), *cells(row)) for group in _groups(response) for row in group.members]
    first_column = 0 if _is_sharded(response) else 1
    return format_table_lines([row[first_column:] for row in [("SHARD", *header), *rows]])


def _membership_row(row: MemberStatus) -> Sequence[str]:
    member = row.member
    return member.node, _member_type(member), member.address, str(member.instance_id)


def _status_row(row: MemberStatus) -> Sequence[str]:
    member = row.member
    report = row.report
    lag = str(row.lag) if row.HasField("lag") else "-"
    if not row.reachable:
        return (
            member.node,
            _member_type(member),
            "-",
            _state(row),
            member.address,
            "-",
            "-",
            "-",
            "-",
            "-",
            lag,
            "-",
            "-",
        )
    disk = (
        f"{report.disk_free_bytes / _GIB:.1f} of {report.disk_size_bytes / _GIB:.1f} GiB free"
        if report.disk_size_bytes
        else "none"
    )
    indexes = (report.term, report.first_index, report.last_index, report.committed_index, report.applied_index)
    description = (member.node, _member_type(member), _ROLES.get(report.role, "-"), _state(row), member.address)
    return *description, *map(str, indexes), lag, disk, report.version


def _member_type(member: Member) -> str:
    if member.voter:
        return "voter"
    return "learner (auto-promote)" if member.auto_promote else "learner"


def _state(row: MemberStatus) -> str:
    if not row.reachable:
        return "unreachable"
    if row.report.draining:
        return "draining"
    if row.report.overdue_operation:
        return "storage stalled"
    if row.report.write_mode in _READ_ONLY_MODES:
        return row.report.write_mode
    if row.report.append_rejection:
        return "rejecting appends"
    return "not ready" if row.report.not_ready else "ready"


# --- JSON


def status_json(response: StatusResponse) -> str:
    """Return the full status. The fields of an unreachable member are null."""

    def describe(group: StatusResponse) -> dict[str, object]:
        fields = _cluster_fields(group) | {"write_mode": _write_mode(group)}
        if group.HasField("shard"):
            fields |= {"state": _shard_state(group), "streams": _count_streams(group)}
        if (bucket := _merge_bucket_status(group)) is not None:
            values = {name: getattr(bucket, name) for name in bucket.DESCRIPTOR.fields_by_name}
            fields["bucket"] = values | {"old_prefixes": list(bucket.old_prefixes)}
        return fields | {"members": [_member_fields(row.member) | _status_fields(row) for row in group.members]}

    document = _describe_groups(response, describe)
    if not response.HasField("shard"):
        document["unused_prefixes"] = list(response.unused_prefixes)
    return format_json(document)


def members_json(response: StatusResponse) -> str:
    """Return the membership."""

    def describe(group: StatusResponse) -> dict[str, object]:
        summary = {"cluster": group.cluster, "leader_confirmed": group.leader_confirmed}
        return summary | _members_field(row.member for row in group.members)

    return format_json(_describe_groups(response, describe))


def change_fields(response: MemberChangeResponse) -> dict[str, object]:
    """Return the membership after a change."""
    return {"cluster": response.cluster, "message": response.message} | _members_field(response.members)


def usage_json(owners: Sequence[OwnerUsage]) -> str:
    """Return the storage use of each owner."""
    rows = [{"owner": usage.owner, "streams": usage.streams, "stored_bytes": usage.stored_bytes} for usage in owners]
    return format_json({"owners": rows})


def leader_fields(response: StatusResponse) -> dict[str, object]:
    """Return the leader and its term."""
    return _describe_groups(response, _cluster_fields)


def doctor_json(files: Mapping[str, Iterable[str]], failures: Mapping[str, str], file: str) -> str:
    """Return the path of a support bundle, the files that it holds for each node, and the unreachable addresses."""
    nodes = {node: sorted(texts) for node, texts in sorted(files.items())}
    return format_json({"file": file, "nodes": nodes, "unreachable": dict(sorted(failures.items()))})


def _describe_groups(
    response: StatusResponse, describe: Callable[[StatusResponse], dict[str, object]]
) -> dict[str, object]:
    """Return the description of one Raft group, or a document that lists those of all shards."""
    groups = [
        ({"shard": group.shard, "error": group.error or None} if group.HasField("shard") else {}) | describe(group)
        for group in _groups(response)
    ]
    if not response.shards:
        return groups[0]
    return {"cluster": response.cluster, "leader_confirmed": response.leader_confirmed, "shards": groups}


def _cluster_fields(response: StatusResponse) -> dict[str, object]:
    leader = response.leader or None
    return {
        "cluster": response.cluster,
        "leader": leader,
        "term": response.term,
        "leader_confirmed": response.leader_confirmed,
    }


def _members_field(members: Iterable[Member]) -> dict[str, object]:
    return {"members": [_member_fields(member) for member in members]}


def _member_fields(member: Member) -> dict[str, object]:
    return {
        "node": member.node,
        # A string, because JavaScript and jq would lose digits of a 63-bit number.
        "instance_id": str(member.instance_id),
        "address": member.address,
        "voter": member.voter,
        "auto_promote": member.auto_promote,
    }


def _status_fields(row: MemberStatus) -> dict[str, object]:
    report = row.report
    fields: dict[str, object] = {
        "role": _ROLES.get(report.role),
        "ready": not report.not_ready,
        "not_ready": list(report.not_ready),
        "draining": report.draining,
        "append_rejection": report.append_rejection or None,
        "overdue_operation": report.overdue_operation or None,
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
        fields = dict.fromkeys(fields)
    return {
        "reachable": row.reachable,
        "error": row.error or None,
        **fields,
        "match_index": row.match_index if row.HasField("match_index") else None,
        "lag": row.lag if row.HasField("lag") else None,
    }


def format_json(value: object) -> str:
    """Return an indented JSON document with a final newline."""
    return json.dumps(value, indent=2) + "\n"
