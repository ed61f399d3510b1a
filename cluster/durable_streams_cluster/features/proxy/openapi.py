"""The description of the proxy API and the pass-through routes."""

from durable_streams_cluster.features.proxy.metadata import ResponseOutcome
from durable_streams_cluster.features.proxy.routes import METHODS
from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    ANY_STATUS,
    BYTES,
    Content,
    Credential,
    Error,
    Header,
    Operation,
    Query,
    Section,
    Segment,
    Success,
    integer,
    one_of,
)

_SECRET = (
    Credential("proxySecret", "The proxy secret or a token, in `Authorization: Bearer SECRET`."),
    Credential(
        "proxyQuerySecret",
        "The proxy secret or a token, in the `secret` parameter.",
        {"type": "apiKey", "in": "query", "name": "secret"},
    ),
)
_SIGNATURE = Credential(
    "signedUrl",
    "The `signature` parameter of a signed URL, together with `expires`.",
    {"type": "apiKey", "in": "query", "name": "signature"},
)
_ID = Segment("id", "The ID of the recording, from `Location`.")
_EXPIRES = Query("expires", "The expiry of a signed URL, in Unix seconds. It is ignored without `signature`.")
_ACTION = Query("action", "What to do.", one_of("abort"), is_required=True)
_BODY = {"*/*": BYTES}
_UPSTREAM_BODY: Content = {"*/*": {}}

_CONTENT_TYPE = Header("Upstream-Content-Type", "The content type of the upstream response.")
_OUTCOMES = one_of(*(outcome.value for outcome in ResponseOutcome))
# OpenAPI cannot describe a header prefix, so these are the renamed headers that almost every upstream server sends.
_RENAMED = tuple(
    Header(f"Upstream-Header-{name}", f"The `{name}` header of the upstream response.")
    for name in ("Content-Type", "Date", "Server")
)
_UPSTREAM = (
    Header("Upstream-Status", "The upstream status, or 502 if there is none.", integer()),
    _CONTENT_TYPE,
    *_RENAMED,
)
_RECORDING = (*_UPSTREAM, Header("Upstream-Outcome", "How the recording ended, once it has.", _OUTCOMES))

_SECRET_ERRORS = (*streams.API_ERRORS, Error(401, "MISSING_SECRET"), Error(401, "INVALID_SECRET"))
_SIGNATURE_ERRORS = (Error(401, "SIGNATURE_EXPIRED"), Error(401, "SIGNATURE_INVALID"))
_NO_ROUTE = Error(404, "NOT_FOUND")
_LOOKUP_ERRORS = (*_SECRET_ERRORS, _NO_ROUTE, Error(404, "STREAM_NOT_FOUND"))
_UPSTREAM_ERRORS = (
    *streams.BODY_ERRORS,
    Error(400, "REDIRECT_NOT_ALLOWED"),
    Error(403, "UPSTREAM_NOT_ALLOWED"),
    streams.QUOTA_EXCEEDED,
    Error(502, "UPSTREAM_ERROR", _UPSTREAM),
    Error(504, "UPSTREAM_TIMEOUT"),
)


def _describe_passthrough(method: str) -> Operation:
    recorded = [
        Header("Durable-Location", "The signed URL of the recording."),
        Header("Location", "The same URL, unless the upstream response has this header."),
        Header("Content-Location", "The same URL, if the upstream response has `Location` but not this header."),
        *_RENAMED,
    ]
    return Operation(
        name=f"forward{method.title()}",
        request=f"{method} /x/{{route}}/{{path}}",
        routes=["proxy.passthrough"],
        summary="Forward a request and record its response",
        description="The query and the headers, including `Authorization`, go to the upstream server. If "
        "authentication is enabled, send the proxy secret or a token in `Proxy-Authorization`.",
        parameters=[
            Segment("route", "A name from the `proxy.routes` setting."),
            Segment("path", "The path below the route's base URL. Do not percent-encode its slashes."),
            Header("Proxy-Authorization", "`Bearer` and the proxy secret, or a token with the `proxy` scope."),
        ],
        body={} if method == "GET" else _BODY,
        responses={ANY_STATUS: Success("The upstream response.", recorded, _UPSTREAM_BODY)},
        errors=[
            *streams.API_ERRORS,
            *_UPSTREAM_ERRORS,
            Error(401, "INVALID_SECRET"),
            _NO_ROUTE,
            Error(405, "METHOD_NOT_ALLOWED", [streams.ALLOW]),
        ],
    )


SECTION = Section(
    title="Proxy",
    description="Upstream responses that are recorded as streams. The `proxy.secret` setting enables these "
    "operations. Responses also carry the upstream headers. Those that would apply to this server have the prefix "
    "`Upstream-Header-`.",
    operations=[
        Operation(
            name="createRecording",
            request="POST /v1/proxy",
            routes=["proxy.create"],
            summary="Send a request upstream and record its response",
            description="The body and all other headers, except cookies, go to the upstream server.",
            scopes="`proxy`",
            credentials=_SECRET,
            parameters=[
                Header("Upstream-URL", "The URL to request. It must match `proxy.allow`.", is_required=True),
                Header("Upstream-Method", "The method of the upstream request.", one_of(*METHODS), is_required=True),
                Header("Upstream-Authorization", "The `Authorization` header of the upstream request."),
                Header("Durable-Request", "A name. Requests of one principal with the same name share one recording."),
            ],
            body=_BODY,
            responses={
                201: Success("The recording has started.", [Header("Location", "Its signed URL."), *_UPSTREAM]),
                502: Success("The upstream server's 304, 4xx or 5xx response.", _UPSTREAM, _UPSTREAM_BODY),
            },
            errors=[
                *_SECRET_ERRORS,
                *_UPSTREAM_ERRORS,
                Error(400, "MISSING_UPSTREAM_URL"),
                Error(400, "MISSING_UPSTREAM_METHOD"),
                Error(400, "INVALID_UPSTREAM_METHOD"),
                Error(410, "REQUEST_ABORTED"),
                Error(422, "REQUEST_NAME_REUSED"),
                Error(502, "STORAGE_ERROR", _UPSTREAM),
            ],
        ),
        Operation(
            name="readRecording",
            request="GET /v1/proxy/{id}",
            routes=["proxy.read", "proxy.read_signed"],
            summary="Read a recording like a stream",
            scopes="`proxy`",
            credentials=[*_SECRET, _SIGNATURE],
            parameters=[
                _ID,
                _EXPIRES,
                streams.READ_FROM,
                streams.LIVE,
                *streams.EXTENDED_READ_OPTIONS,
                *streams.READ_OPTIONS,
            ],
            responses=streams.describe_page("A page, or events.", [*streams.EXTENDED_READ_HEADERS, *_RECORDING], _BODY),
            errors=[*_LOOKUP_ERRORS, *_SIGNATURE_ERRORS, streams.NOT_ACCEPTABLE, streams.DATA_LOSS],
        ),
        Operation(
            name="headRecording",
            request="HEAD /v1/proxy/{id}",
            routes=["proxy.head"],
            summary="Get the state of a recording",
            scopes="`proxy`",
            credentials=_SECRET,
            parameters=[_ID],
            responses={200: Success("The recording exists.", [*streams.INFO_HEADERS, *_RECORDING])},
            errors=_LOOKUP_ERRORS,
        ),
        Operation(
            name="abortRecording",
            request="PATCH /v1/proxy/{id}",
            routes=["proxy.abort"],
            summary="Abort the upstream request",
            scopes="`proxy`",
            credentials=[_SIGNATURE],
            parameters=[_ID, _EXPIRES, _ACTION],
            responses={204: Success("The recording has ended. It keeps the data received so far.")},
            errors=[
                *streams.API_ERRORS,
                *streams.WRITE_ERRORS,
                *_SIGNATURE_ERRORS,
                _NO_ROUTE,
                Error(400, "INVALID_ACTION"),
                Error(401, "MISSING_SIGNATURE"),
            ],
        ),
        Operation(
            name="abortNamedRequest",
            request="PATCH /v1/proxy",
            routes=["proxy.abort_named"],
            summary="Abort a named request, even before its response starts",
            scopes="`proxy`",
            credentials=_SECRET,
            parameters=[_ACTION, Header("Durable-Request", "The name of the request.", is_required=True)],
            responses={204: Success("The request is aborted, or was not in flight.")},
            errors=[
                *_SECRET_ERRORS,
                *streams.WRITE_ERRORS,
                Error(400, "INVALID_ACTION"),
                Error(400, "MISSING_REQUEST_NAME"),
            ],
        ),
        Operation(
            name="deleteRecording",
            request="DELETE /v1/proxy/{id}",
            routes=["proxy.delete"],
            summary="Delete a recording",
            scopes="`proxy`",
            credentials=_SECRET,
            parameters=[_ID],
            responses={204: Success("The recording no longer exists.")},
            errors=[*_SECRET_ERRORS, *streams.WRITE_ERRORS, _NO_ROUTE],
        ),
        *map(_describe_passthrough, METHODS),
    ],
)
