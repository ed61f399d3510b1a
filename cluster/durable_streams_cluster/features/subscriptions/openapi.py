"""The description of the subscription API."""

from durable_streams_client.types import DEFAULT_LEASE_MS
from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER
from durable_streams_cluster.features.subscriptions import validation
from durable_streams_cluster.features.subscriptions.routes import error_status
from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    ANY_STATUS,
    BOOLEAN,
    STRING,
    TIME,
    Content,
    Credential,
    Error,
    Header,
    Operation,
    Query,
    Schema,
    Section,
    Segment,
    Success,
    array,
    explain,
    integer,
    matching,
    nullable,
    one_of,
    record,
)

_URL = "/v1/stream/__ds/subscriptions"
_NAME: Schema = {**STRING, "minLength": 1, "maxLength": validation.MAX_NAME_LENGTH}
_ID = Segment("id", "The subscription's ID.", {**_NAME, **streams.PATH})
_SCOPES = "`read` and `subscribe` on the streams"
_WORKER_TOKEN = Credential("workerToken", "The token of a claim or a webhook request, as the bearer token.")

_TYPE = one_of("pull-wake", "webhook")
_PATHS: Schema = {**array(STRING), "maxItems": validation.MAX_STREAMS_PER_REQUEST}
_SPEC: Schema = {
    **record(
        {"type": _TYPE},
        pattern=explain(nullable(STRING), "A glob of stream paths. Required unless `streams` is given."),
        streams=explain(_PATHS, "Paths to link explicitly."),
        webhook=explain(nullable(record({"url": STRING})), "Required for `webhook`: where to send wakes."),
        wake_stream=explain(nullable(STRING), "Required for `pull-wake`: the stream that receives wake events."),
        lease_ttl_ms={**integer(validation.MIN_LEASE_MS, validation.MAX_LEASE_MS), "default": DEFAULT_LEASE_MS},
        description={**nullable(STRING), "maxLength": validation.MAX_DESCRIPTION_CHARS},
        shared=explain(BOOLEAN, "Whether several workers may hold different streams. A repeated create may omit it."),
    ),
    "examples": [{"type": "pull-wake", "pattern": "chats/*", "wake_stream": "wakes/agents"}],
}
_LEASE = {"wake_id": STRING, "generation": {"type": "integer"}}
_NUMBER = integer(0, validation.MAX_CHECKPOINT_NUMBER)
_CHECKPOINT = record(
    {},
    checksum=explain(_NUMBER, "A nonzero value that identifies the content of the append after the offset."),
    processed=explain(_NUMBER, "The number of that append's messages that are processed."),
    failures=explain(_NUMBER, "The number of failed attempts to process the next message."),
    error={**STRING, "maxLength": validation.MAX_CHECKPOINT_ERROR_CHARS},
    running=explain(BOOLEAN, "Whether an attempt has started and not ended. A leader election resets it."),
    dead_letters=explain(_NUMBER, "The number of the stream's messages that were ever dead-lettered."),
)
_RETRY_AFTER = explain(integer(0, validation.MAX_RETRY_AFTER_MS), "The backoff. Requires `checkpoint.error`.")
_STREAM_ACK = record(
    {"offset": STRING},
    stream=STRING,
    path=explain(STRING, "An alias of `stream`."),
    checkpoint=_CHECKPOINT,
    retry_after_ms=_RETRY_AFTER,
)
_IDEMPOTENCY_KEY: Schema = {**STRING, "maxLength": validation.MAX_OPAQUE_BYTES}
_ENDING_KEY = explain(_IDEMPOTENCY_KEY, "A random value. With it, a retry succeeds although the lease has ended.")
_CLAIM = record(
    {"worker": explain(_NAME, "The worker's name.")},
    idempotency_key=explain(
        _IDEMPOTENCY_KEY, "A random value. Repeating it returns the same lease, with the work that is pending then."
    ),
)
_ACK = record(
    _LEASE,
    acks={**_PATHS, "items": _STREAM_ACK},
    done=explain(BOOLEAN, "Whether to end the lease instead of renewing it."),
    idempotency_key=_ENDING_KEY,
)
_NARROWING = record(
    {},
    suspects=explain(_NUMBER, "The number of unprocessed messages of a batch that is running or has failed."),
    limit=explain(_NUMBER, "The maximum size of a batch until they are processed."),
)
_WORKER_ACK = record(
    {"path": STRING, "offset": STRING}, checkpoint=_CHECKPOINT, retry_after_ms=_RETRY_AFTER, narrowing=_NARROWING
)
_EXCHANGE = record(
    {
        "worker": explain(_NAME, "The worker's name."),
        "claim_id": explain({**_IDEMPOTENCY_KEY, "minLength": 1}, "A secret random value."),
        "sequence": explain(integer(1, MAX_SAFE_INTEGER), "It must increase with each request, even with a retry."),
    },
    acks=explain({**_PATHS, "items": _WORKER_ACK}, "Send one for each stream that is returned."),
    keep=explain(_PATHS, "The streams that the claim keeps. It returns all others."),
    take=explain(_NUMBER, "The number of further streams that the worker can process."),
    uses_batches=explain(BOOLEAN, "Required for a `narrowing`. It needs feature level 3."),
)
_STREAM_GRANT = record(
    {
        "path": STRING,
        "offset": STRING,
        "tail": streams.OFFSET,
        "checkpoint": _CHECKPOINT,
        "narrowing": _NARROWING,
        "is_started": explain(BOOLEAN, "Whether the grant has also stored the start of the first attempt."),
    }
)
_EXCHANGE_RESULT = record(
    {
        "grants": array(_STREAM_GRANT),
        "generation": explain(integer(), "The fencing token of these grants."),
        "lease_ttl_ms": integer(),
        "shared": BOOLEAN,
        "has_more": explain(BOOLEAN, "Whether further streams wait."),
        "has_interrupted": explain(BOOLEAN, "Whether the next of those was lost or interrupted."),
        "unstored": explain(array(STRING), "The streams whose acks must be sent again, after an outage or a quota."),
        "unconfirmed": explain(array(STRING), "The kept streams whose `running` checkpoint is not their cursor."),
        "warning": explain(STRING, "Why streams may have been withheld. If it is not empty, ask again later."),
    }
)
_SUMMARY = {
    "id": STRING,
    "subscription_id": STRING,
    "type": _TYPE,
    "pattern": nullable(STRING),
    "webhook": nullable(
        record({"url": nullable(STRING)}, signing=record({"alg": STRING, "kid": STRING, "jwks_url": STRING}))
    ),
    "wake_stream": nullable(STRING),
    "lease_ttl_ms": integer(),
    "pending": BOOLEAN,
    "backlog": nullable(
        record(
            {
                "streams": explain(integer(), "The number of streams that have unacknowledged data."),
                "bytes": explain(integer(), "The size of that data."),
                "truncated": explain(BOOLEAN, "Whether these are lower bounds, because not every stream was measured."),
            }
        )
    ),
    "status": one_of("active", "failed", "suspended"),
    "last_error": explain(nullable(record({"message": STRING, "time": TIME})), "Why a wake or a message is failing."),
    "generation": integer(),
    "holder": nullable(STRING),
    "owner": explain(nullable(STRING), "The tenant or principal whose limits the subscription counts against."),
    "created_at": TIME,
    "description": nullable(STRING),
}
_LINK = {"path": STRING, "link_type": one_of("explicit", "glob"), "acked_offset": STRING}
_SUBSCRIPTION = record(
    {
        **_SUMMARY,
        "streams": explain(
            array(record({**_LINK, "backlog_bytes": integer()}, checkpoint=_CHECKPOINT)),
            "At most 10,000 streams. If there are more, those that fail or lag most are listed.",
        ),
    },
    shared=BOOLEAN,
    workers=array(record({"name": STRING, "streams": array(STRING)})),
    longest_wait_ms=explain(integer(), "The longest wait for a worker of any stream that could run."),
)
_WORK = array(record({**_LINK, "tail_offset": streams.OFFSET, "has_pending": BOOLEAN}, checkpoint=_CHECKPOINT))
_GRANT = record({**_LEASE, "token": STRING, "streams": _WORK, "lease_ttl_ms": integer()})
_WAKE = record(
    {
        "subscription_id": explain(STRING, "Check it, because the cluster signs the requests of all its users."),
        **_LEASE,
        "streams": _WORK,
        "callback_url": explain(STRING, "The URL at which to acknowledge offsets and renew the lease."),
        "callback_token": explain(STRING, "The bearer token for `callback_url`."),
    },
    lease_ttl_ms=explain(integer(), "How long the lease lasts without a callback. Other servers may omit it."),
)
_CONFIRMED = explain(BOOLEAN, "Present if each `running` checkpoint is now the cursor of an existing stream.")
_BRIEF = Query("brief", "Omit the backlog, the streams and the workers.", BOOLEAN)
_SIGNATURE = Header(
    "Webhook-Signature",
    "`t=TIMESTAMP,kid=KEY_ID,ed25519=SIGNATURE`. The signature covers the timestamp, a period and the raw body, and is "
    "in base64url without padding. Verify it with that key of `/v1/stream/__ds/jwks.json`. The timestamp is in Unix "
    "seconds; reject it if it is more than five minutes off.",
    matching("t=[0-9]+,kid=[^,]+,ed25519=[A-Za-z0-9_-]{86}"),
    is_required=True,
)
_WAKE_RESULT = record({}, done=explain(BOOLEAN, "Whether to acknowledge every `tail_offset` and end the lease."))
_JWKS = record({"keys": array(record(dict.fromkeys(("kty", "crv", "x", "kid", "use", "alg"), STRING)))})


def _json(schema: Schema) -> Content:
    return {"application/json": schema}


def _errors(*codes: str) -> list[Error]:
    """Return the errors with these codes, and those of every operation."""
    return [
        *streams.API_ERRORS,
        *streams.BODY_ERRORS,
        Error(404, "NOT_FOUND"),
        Error(405, "METHOD_NOT_ALLOWED", [streams.ALLOW]),
        *(Error(error_status(code), code) for code in ("INVALID_REQUEST", "FORBIDDEN", *codes)),
    ]


def _change_errors(*codes: str) -> list[Error]:
    return [*_errors("SUBSCRIPTION_NOT_FOUND", "CONFLICT", *codes), *streams.WRITE_ERRORS, streams.QUOTA_EXCEEDED]


def _describe_ack(name: str, action: str, summary: str) -> Operation:
    result = record(
        {"ok": BOOLEAN, "next_wake": explain(BOOLEAN, "Whether another wake follows.")}, confirmed=_CONFIRMED
    )
    return Operation(
        name=name,
        request=f"POST {_URL}/{{id}}/{action}",
        routes=["subscription.ack"],
        summary=summary,
        credentials=[_WORKER_TOKEN],
        parameters=[_ID, streams.BODY_CODING],
        body=_json(_ACK),
        is_body_required=True,
        responses={200: Success("The offsets were stored, and the lease was renewed or ended.", (), _json(result))},
        errors=_change_errors("TOKEN_INVALID", "FENCED", "INVALID_OFFSET"),
    )


SECTION = Section(
    title="Subscriptions",
    description="Durable cursors over many streams, which wake workers when there is new data.",
    operations=[
        Operation(
            name="createSubscription",
            request=f"PUT {_URL}/{{id}}",
            routes=["subscription.create"],
            summary="Create a subscription",
            scopes=f"{_SCOPES}; `wake` on the wake stream",
            parameters=[_ID, streams.BODY_CODING],
            body=_json(_SPEC),
            is_body_required=True,
            responses={
                200: Success("An identical subscription exists.", (), _json(_SUBSCRIPTION)),
                201: Success("The subscription was created.", (), _json(_SUBSCRIPTION)),
            },
            errors=[
                *_change_errors("WEBHOOK_URL_REJECTED", "SUBSCRIPTION_ALREADY_EXISTS", "TOO_MANY_SUBSCRIPTIONS"),
                streams.UPGRADE_INCOMPLETE,
            ],
        ),
        Operation(
            name="getSubscription",
            request=f"GET {_URL}/{{id}}",
            routes=["subscription.read"],
            summary="Get a subscription",
            scopes=_SCOPES,
            parameters=[_ID, _BRIEF],
            responses={200: Success("The subscription and its streams.", (), _json(_SUBSCRIPTION))},
            errors=_errors("SUBSCRIPTION_NOT_FOUND"),
        ),
        Operation(
            name="deleteSubscription",
            request=f"DELETE {_URL}/{{id}}",
            routes=["subscription.delete"],
            summary="Delete a subscription",
            scopes=_SCOPES,
            parameters=[_ID],
            responses={204: Success("The subscription was deleted.")},
            errors=_change_errors(),
        ),
        Operation(
            name="listSubscriptions",
            request=f"GET {_URL}",
            routes=["subscription.list"],
            summary="List subscriptions",
            scopes="`subscribe`",
            parameters=[_BRIEF],
            responses={200: Success("The list.", (), _json(record({"subscriptions": array(record(_SUMMARY))})))},
            errors=_errors(),
        ),
        Operation(
            name="linkStreams",
            request=f"POST {_URL}/{{id}}/streams",
            routes=["subscription.link"],
            summary="Link streams",
            scopes=_SCOPES,
            parameters=[_ID, streams.BODY_CODING],
            body=_json(record({"streams": _PATHS})),
            is_body_required=True,
            responses={204: Success("The streams are linked.")},
            errors=_change_errors(),
        ),
        Operation(
            name="unlinkStream",
            request=f"DELETE {_URL}/{{id}}/streams/{{path}}",
            routes=["subscription.unlink"],
            summary="Unlink a stream",
            scopes=_SCOPES,
            parameters=[_ID, Segment("path", "The stream's path.", streams.PATH)],
            responses={204: Success("The stream is no longer linked explicitly.")},
            errors=_change_errors(),
        ),
        Operation(
            name="skipMessage",
            request=f"POST {_URL}/{{id}}/skip",
            routes=["subscription.skip"],
            summary="Skip a failing message",
            scopes=_SCOPES,
            parameters=[_ID, streams.BODY_CODING],
            body=_json(record({"stream": STRING})),
            is_body_required=True,
            responses={204: Success("The stream's failing message counts as processed.")},
            errors=_change_errors(),
        ),
        Operation(
            name="shareSubscription",
            request=f"POST {_URL}/{{id}}/share",
            routes=["subscription.share"],
            summary="Share a subscription among workers",
            scopes=_SCOPES,
            parameters=[_ID],
            responses={204: Success("Several workers may hold different streams, once the exclusive lease has ended.")},
            errors=[*_change_errors(), streams.UPGRADE_INCOMPLETE],
        ),
        Operation(
            name="exchangeStreams",
            request=f"POST {_URL}/{{id}}/exchange",
            routes=["subscription.exchange"],
            summary="Acknowledge, return and take streams",
            scopes=_SCOPES,
            parameters=[_ID, streams.BODY_CODING],
            body=_json(_EXCHANGE),
            is_body_required=True,
            responses={200: Success("The claim was renewed, or holds nothing.", (), _json(_EXCHANGE_RESULT))},
            errors=[
                *_change_errors("ALREADY_CLAIMED", "FENCED", "INVALID_OFFSET", "SUBSCRIPTION_SUSPENDED"),
                streams.UPGRADE_INCOMPLETE,
            ],
        ),
        Operation(
            name="claimSubscription",
            request=f"POST {_URL}/{{id}}/claim",
            routes=["subscription.claim"],
            summary="Acquire the lease",
            scopes=_SCOPES,
            parameters=[_ID, streams.BODY_CODING],
            body=_json(_CLAIM),
            is_body_required=True,
            responses={200: Success("The lease, its worker token and the pending streams.", (), _json(_GRANT))},
            errors=_change_errors("ALREADY_CLAIMED", "NO_PENDING_WORK", "SUBSCRIPTION_SUSPENDED"),
        ),
        _describe_ack("acknowledgeWork", "ack", "Acknowledge offsets as a worker"),
        _describe_ack("acknowledgeWebhook", "callback", "Acknowledge offsets as a webhook"),
        Operation(
            name="releaseLease",
            request=f"POST {_URL}/{{id}}/release",
            routes=["subscription.release"],
            summary="End the lease without acknowledging",
            credentials=[_WORKER_TOKEN],
            parameters=[_ID, streams.BODY_CODING],
            body=_json(record(_LEASE, idempotency_key=_ENDING_KEY)),
            is_body_required=True,
            responses={204: Success("The lease has ended.")},
            errors=_change_errors("TOKEN_INVALID", "FENCED"),
        ),
        Operation(
            name="getSigningKeys",
            request="GET /v1/stream/__ds/jwks.json",
            routes=["subscription.keys"],
            summary="Get the keys that sign webhook requests",
            responses={200: Success("A JWK set.", [streams.CACHE_CONTROL], {"application/jwk-set+json": _JWKS})},
            errors=[streams.OVERLOADED, *streams.BODY_ERRORS, *streams.WRITE_ERRORS],
        ),
    ],
    webhooks=[
        Operation(
            name="receiveWake",
            request="POST WEBHOOK_URL",
            summary="Receive a webhook request",
            description="The cluster sends this request when a subscription of the type `webhook` has pending work.",
            parameters=[_SIGNATURE],
            body=_json(_WAKE),
            is_body_required=True,
            responses={
                200: Success("The receiver holds the lease. Any 2xx status has this effect.", (), _json(_WAKE_RESULT)),
                ANY_STATUS: Success("The delivery has failed. The cluster retries it with exponential backoff."),
            },
        ),
    ],
)
