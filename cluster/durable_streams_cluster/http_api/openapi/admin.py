"""The description of the admin API."""

from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    BOOLEAN,
    STRING,
    Error,
    Operation,
    Query,
    Schema,
    Section,
    Success,
    array,
    explain,
    integer,
    nullable,
    one_of,
    record,
)

_SECONDS: Schema = {"type": "number", "minimum": 0}
_HISTOGRAM = record({"bounds": array(_SECONDS), "counts": array(integer()), "sum": _SECONDS})
_TRAFFIC = record(
    {
        "runId": explain(STRING, "Identifies the process. Subtract two samples only if they have the same ID."),
        "uptimeSeconds": explain(_SECONDS, "The time of the sample, on the monotonic clock of the process."),
        "appends": explain(integer(), "Acknowledged appends."),
        "appendBytes": integer(),
        "readBytes": integer(),
        "liveReaders": explain(integer(), "The live reads that are open now."),
        "latency": explain(
            {"type": "object", "required": ["append", "commit", "delivery"], "additionalProperties": _HISTOGRAM},
            "The histograms `append`, `commit` and `delivery`. Each has inclusive upper `bounds` in seconds, `counts` "
            "per bucket with one more for larger values, and the `sum` of the values. Under load, they hold only "
            "a sample of the operations.",
        ),
    }
)
_REACHABILITY = {
    "node": STRING,
    "address": explain(STRING, "The address of the peer listener."),
    "reachable": explain(BOOLEAN, "If false, the values that the node itself reports are null."),
    "error": explain(nullable(STRING), "Why the node is unreachable."),
}
_MEMBER = record(
    {
        **_REACHABILITY,
        "voter": explain(BOOLEAN, "False for a learner."),
        "role": explain(nullable(STRING), "`leader`, `follower` or `candidate`."),
        "term": nullable(integer()),
        "committedIndex": nullable(integer()),
        "appliedIndex": nullable(integer()),
        "matchIndex": explain(nullable(integer()), "The last entry that a follower has acknowledged to the leader."),
        "lag": explain(nullable(integer()), "Committed entries that the member lacks, if the leader responded."),
    }
)
_BUCKET = record(
    {
        "url": STRING,
        "prefix": explain(STRING, "The prefix under which the shard writes and deletes objects."),
        "liveObjects": integer(),
        "liveBytes": integer(),
        "inheritedObjects": explain(integer(), "Live objects under old prefixes, which shards may share."),
        "uploadFailing": BOOLEAN,
        "readFailing": BOOLEAN,
        "sweepFailing": BOOLEAN,
        "lostObjects": explain(integer(), "Live objects that are missing from the bucket or damaged."),
    }
)
_SHARD = record(
    {
        "id": integer(),
        "leader": explain(nullable(STRING), "The leader of the highest term that any member reported."),
        "term": integer(),
        "leaderConfirmed": explain(BOOLEAN, "If false, the leader may have failed and `members` may be stale."),
        "error": explain(nullable(STRING), "Why the serving node cannot use the shard."),
        "streams": explain(nullable(integer()), "The number of streams, if a member responded."),
        "writeMode": explain(nullable(STRING), "`writable`, `read-only` or `sealed`, if a member responded."),
        "bucket": explain(nullable(_BUCKET), "Null unless a member with a bucket responded."),
        "members": array(_MEMBER),
    }
)
_NODE = record(
    {
        **_REACHABILITY,
        "shard": explain(integer(), "The ID of the shard that this process serves."),
        "version": nullable(STRING),
        "diskFreeBytes": nullable(integer()),
        "diskSizeBytes": explain(nullable(integer()), "0 for an in-memory node."),
        "notReady": explain(array(STRING), "The failing checks of `/readyz`."),
        "draining": explain(BOOLEAN, "Whether the node is shutting down."),
        "appendRejection": explain(nullable(STRING), "Why the node rejects appends, or null if it admits them."),
        "traffic": explain(nullable(_TRAFFIC), "Totals since the process started."),
    }
)
_STATUS = record(
    {
        "cluster": explain(STRING, "The cluster ID. With several shards, it is that of shard 0."),
        "servedBy": record(
            {"kind": one_of("node", "gateway"), "node": explain(STRING, "The node that queried the members.")}
        ),
        "shards": explain(array(_SHARD), "The Raft groups, including those that are down. IDs start at 0."),
        "nodes": explain(array(_NODE), "The server processes: one for each member of each shard."),
        "gateway": explain(
            nullable(record({"version": STRING, "traffic": _TRAFFIC})),
            "The gateway process that served the request. Nodes count its appends too, but not each of its readers.",
        ),
        "unusedPrefixes": explain(array(STRING), "The URLs of the old bucket prefixes that no shard needs anymore."),
    }
)
_OWNER_USAGE = record(
    {
        "owner": explain(STRING, "`tenant NAME`, an entry of the auth file, or a token's issuer and subject."),
        "streams": explain(integer(), "The value that the `streams` quota limits."),
        "storedBytes": explain(integer(), "The value that the `stored-bytes` quota limits."),
    }
)
_USAGE = record({"owners": explain(array(_OWNER_USAGE), "Up to 1,000 owners, by name. A shorter page is the last.")})
_TRANSFER: Schema = {
    **record(
        {},
        to=explain(nullable(STRING), "The voter that should lead. The default is the most up-to-date one."),
        shard=explain(nullable(integer()), "The ID of the shard. Required if the deployment has several."),
    ),
    "additionalProperties": False,
    "examples": [{"to": "n2"}],
}

SECTION = Section(
    title="Admin",
    description="These operations reject pages of other origins. A request without credentials must address the server "
    "by an IP address, by a local name such as `localhost`, or by the host of `public-url`.",
    operations=[
        Operation(
            name="getClusterStatus",
            request="GET /v1/admin/status",
            routes=["admin.status"],
            summary="Get the status and the traffic of all members",
            description="It succeeds without a leader too, and if shards are down. A member that does not respond "
            "within two seconds is reported as unreachable.",
            scopes="`admin`",
            responses={200: Success("The status.", content={"application/json": _STATUS})},
            errors=[*streams.API_ERRORS, *streams.ROUTE_ERRORS],
        ),
        Operation(
            name="getUsage",
            request="GET /v1/admin/usage",
            routes=["admin.usage"],
            summary="Get the usage that counts against quotas",
            description="Streams have owners only if authentication is enabled. One replica of each shard answers, so "
            "the latest writes may be missing.",
            scopes="`admin`, or `list` on `tenants/NAME/` for the owner `tenant NAME`",
            parameters=[
                Query("owner", "Report only this owner, such as `tenant alice`, even if it stores nothing."),
                Query("after", "List the owners that sort after this one. It excludes `owner`."),
            ],
            responses={200: Success("The usage on all shards together.", content={"application/json": _USAGE})},
            errors=[*streams.API_ERRORS, *streams.ROUTE_ERRORS],
        ),
        Operation(
            name="transferLeadership",
            request="POST /v1/admin/transfer-leadership",
            routes=["admin.transfer_leadership"],
            summary="Transfer the leadership of a shard",
            scopes="`admin`",
            parameters=[streams.BODY_CODING],
            body={"application/json": _TRANSFER},
            is_body_required=True,
            responses={
                200: Success(
                    "The transfer is complete, or the voter was already the leader.",
                    content={"application/json": record({"shard": integer(), "message": STRING})},
                )
            },
            errors=[
                *streams.API_ERRORS,
                *streams.ROUTE_ERRORS,
                *streams.BODY_ERRORS,
                Error(409, "transfer_rejected"),
                Error(504, "outcome_unknown"),
            ],
        ),
    ],
)
