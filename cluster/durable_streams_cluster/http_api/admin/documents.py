"""The JSON documents of the admin API, converted from and to the messages of the ``Admin`` service. Pure."""

from typing import Any

import msgspec

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.text import quote_value, truncate
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.transport.handshake import is_valid_node_name
from durable_streams_proto.slots import MAX_SHARDS
from durable_streams_proto.v1.admin_pb2 import MemberStatus, StatusResponse, UsageResponse
from durable_streams_proto.v1.peer_pb2 import LatencyHistogram, NodeStatusResponse, Traffic

MAX_REQUEST_BYTES = 1024
MAX_REASON_CHARS = 200
"""Length at which a decoding error is cut off, because it may quote the request."""

Json = dict[str, Any]

_ROLES = {
    NodeStatusResponse.LEADER: "leader",
    NodeStatusResponse.FOLLOWER: "follower",
    NodeStatusResponse.CANDIDATE: "candidate",
}


class TransferRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a transfer. An unknown field is an error, because a misspelled ``to`` would select any voter."""

    to: str | None = None
    shard: int | None = None


def decode_transfer(body: bytes) -> TransferRequest:
    """Decode and validate a leadership transfer. Raises BadRequest."""
    if len(body) > MAX_REQUEST_BYTES:
        raise BadRequest("body", f"must not exceed {MAX_REQUEST_BYTES} bytes")
    try:
        request = msgspec.json.decode(body, type=TransferRequest)
    except ValueError as error:  # Includes schema violations and invalid UTF-8.
        raise BadRequest("body", f"is not a valid request: {truncate(str(error), MAX_REASON_CHARS)}") from None
    if request.to is not None and not is_valid_node_name(request.to):
        raise BadRequest("to", f"must be the name of a voter, not {quote_value(request.to)}")
    if request.shard is not None and not 0 <= request.shard < MAX_SHARDS:
        raise BadRequest("shard", "must be the ID of a shard")
    return request


def describe_usage(usage: UsageResponse) -> Json:
    """Return the document of ``GET /v1/admin/usage``."""
    owners = [{"owner": each.owner, "streams": each.streams, "storedBytes": each.stored_bytes} for each in usage.owners]
    return {"owners": owners}


def describe_status(status: StatusResponse, gateway_traffic: Traffic | None) -> Json:
    """Return the cluster status. ``gateway_traffic`` is None unless a gateway serves the request."""
    shards = status.shards or [status]
    gateway = None
    if gateway_traffic is not None:
        gateway = {"version": __version__, "traffic": _describe_traffic(gateway_traffic)}
    return {
        "cluster": status.cluster,
        "servedBy": {"kind": "node" if gateway is None else "gateway", "node": status.node},
        "shards": [_describe_shard(shard) for shard in shards],
        "nodes": [_describe_node(shard.shard, row) for shard in shards for row in shard.members],
        "gateway": gateway,
        "unusedPrefixes": list(status.unused_prefixes),
    }


def _describe_shard(shard: StatusResponse) -> Json:
    reports = [row.report for row in shard.members if row.reachable]
    latest = max(reports, key=lambda report: report.applied_index, default=None)
    return {
        "id": shard.shard,
        "leader": shard.leader or None,
        "term": shard.term,
        "leaderConfirmed": shard.leader_confirmed,
        "error": shard.error or None,
        "streams": latest.streams if latest else None,
        "writeMode": latest.write_mode if latest else None,
        "bucket": _describe_bucket([report for report in reports if report.HasField("bucket")]),
        "members": [_describe_member(row) for row in shard.members],
    }


def _describe_bucket(reports: list[NodeStatusResponse]) -> Json | None:
    if not reports:
        return None
    latest = max(reports, key=lambda report: report.applied_index).bucket
    return {
        "url": latest.url,
        "prefix": latest.prefix,
        "liveObjects": latest.live_objects,
        "liveBytes": latest.live_bytes,
        "inheritedObjects": latest.inherited_objects,
        "uploadFailing": any(report.bucket.upload_failing for report in reports),
        "readFailing": any(report.bucket.read_failing for report in reports),
        "sweepFailing": any(report.bucket.sweep_failing for report in reports),
        "lostObjects": max(report.bucket.lost_objects for report in reports),
    }


def _describe_member(row: MemberStatus) -> Json:
    report = row.report
    reported = {
        "role": _ROLES.get(report.role),
        "term": report.term,
        "committedIndex": report.committed_index,
        "appliedIndex": report.applied_index,
    }
    return {
        **_describe_reachability(row),
        "voter": row.member.voter,
        **(reported if row.reachable else dict.fromkeys(reported)),
        "matchIndex": row.match_index if row.HasField("match_index") else None,
        "lag": row.lag if row.HasField("lag") else None,
    }


def _describe_node(shard: int, row: MemberStatus) -> Json:
    report = row.report
    reported = {
        "version": report.version,
        "diskFreeBytes": report.disk_free_bytes,
        "diskSizeBytes": report.disk_size_bytes,
    }
    return {
        **_describe_reachability(row),
        "shard": shard,
        **(reported if row.reachable else dict.fromkeys(reported)),
        "notReady": list(report.not_ready),
        "draining": report.draining,
        "appendRejection": report.append_rejection or None,
        "traffic": _describe_traffic(report.traffic) if report.HasField("traffic") else None,
    }


def _describe_reachability(row: MemberStatus) -> Json:
    member = row.member
    return {"node": member.node, "address": member.address, "reachable": row.reachable, "error": row.error or None}


def _describe_traffic(traffic: Traffic) -> Json:
    return {
        "runId": f"{traffic.run_id:016x}",  # A JavaScript number cannot hold 63 bits.
        "uptimeSeconds": traffic.uptime_ms / 1000,
        "appends": traffic.appends,
        "appendBytes": traffic.append_bytes,
        "readBytes": traffic.read_bytes,
        "liveReaders": traffic.live_readers,
        "latency": {
            "append": _describe_histogram(traffic.append_latency),
            "commit": _describe_histogram(traffic.commit_latency),
            "delivery": _describe_histogram(traffic.delivery_latency),
        },
    }


def _describe_histogram(histogram: LatencyHistogram) -> Json:
    return {"bounds": list(histogram.bounds_s), "counts": list(histogram.counts), "sum": histogram.sum_s}
