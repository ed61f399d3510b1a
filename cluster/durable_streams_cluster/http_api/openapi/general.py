"""The description of the parts outside the APIs: public pages, credentials, listener errors and the ops listener."""

from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    STRING,
    Content,
    Credential,
    Error,
    Header,
    Operation,
    Parameter,
    Query,
    Section,
    Segment,
    Success,
    integer,
)
from durable_streams_cluster.http_api.requests import ACCESS_TOKEN_PARAMETER

_TOKEN = Credential("token", "A static token or a JWT, in `Authorization: Bearer TOKEN`.")
QUERY_TOKEN = Credential(
    "queryToken",
    f"A token in the `{ACCESS_TOKEN_PARAMETER}` parameter of `GET` and `HEAD`, for clients that cannot set headers.",
    {"type": "apiKey", "in": "query", "name": ACCESS_TOKEN_PARAMETER},
)
_CERTIFICATE = Credential("certificate", "A client certificate that the auth file names.", {"type": "mutualTLS"})
CREDENTIALS = (_TOKEN, QUERY_TOKEN, _CERTIFICATE)
"""The usual ways to authenticate, if authentication is enabled."""

LISTENER_ERRORS = (
    Error(400, "bad_request"),
    Error(403, "forbidden"),
    Error(405, "method_not_allowed", [streams.ALLOW]),
    Error(408, "request_timeout"),
    Error(414, "target_too_long"),
    Error(431, "head_too_large"),
    streams.UNAVAILABLE,
)
"""The errors that the listener sends for any route."""

_TEXT: Content = {"text/plain": STRING}
_PREFLIGHT_HEADERS = (
    Header("Access-Control-Allow-Origin", "The origin that may read this and any other response."),
    Header("Access-Control-Allow-Credentials", "The origin is listed in `cors-origins`.", streams.TRUE),
    Header("Access-Control-Expose-Headers", "The headers that a page may read. All responses have this header."),
    Header("Access-Control-Allow-Methods", "The methods that a page may use."),
    Header("Access-Control-Allow-Headers", "The headers that a page may send."),
    Header("Access-Control-Max-Age", "For how many seconds the browser may reuse this response.", integer()),
    streams.ALLOW,
)

SECTION = Section(
    title="General",
    description="These operations need no credentials.",
    operations=[
        Operation(
            name="getIntroduction",
            request="GET /",
            summary="Show a short introduction",
            responses={
                200: Success("Commands to try.", content=_TEXT),
                302: Success(
                    "The client accepts `text/html`, and the web console is on.",
                    [Header("Location", "The relative URL of the web console.")],
                ),
            },
        ),
        Operation(
            name="getOpenApi",
            request="GET /openapi.json",
            summary="Get the OpenAPI description",
            parameters=[Header("If-None-Match", "The `ETag` of a cached description."), streams.ACCEPT_ENCODING],
            responses={
                200: Success(
                    "The description of this server, with the features that it has enabled.",
                    [Header("ETag", "The validator of the description."), streams.VARY, streams.RESPONSE_CODING],
                    {"application/json": {"type": "object"}},
                ),
                304: Success("The description matches `If-None-Match`."),
            },
            errors=[streams.NOT_ACCEPTABLE, streams.OVERLOADED],
        ),
        Operation(
            name="getJavaScriptModule",
            request="GET /durable-streams.js",
            summary="Get the JavaScript module for multiplexed reads",
            parameters=[Header("If-None-Match", "The `ETag` of a cached module.")],
            responses={
                200: Success(
                    "An ES module without dependencies.",
                    [Header("ETag", "The validator of the module.")],
                    {"text/javascript": STRING},
                ),
                304: Success("The module matches `If-None-Match`."),
            },
        ),
        Operation(
            name="preflight",
            request="OPTIONS /v1/stream/{path}",
            summary="Answer a CORS preflight request",
            description="Every other path responds in the same way, but without `Allow`.",
            parameters=[
                Segment("path", "Any path.", {**STRING, "minLength": 1}),
                Header("Origin", "The origin of the page."),
                Header("Access-Control-Request-Headers", "The headers that the page wants to send."),
            ],
            responses={204: Success("The CORS policy.", _PREFLIGHT_HEADERS)},
        ),
    ],
)


def describe_ops(port: int) -> Section:
    """Return the section on the ops listener. It omits the configured host, because the description is public."""
    verbose: list[Parameter] = [Query("verbose", "If present, list the passing checks too.")]
    passed = Success("All checks pass.", content=_TEXT)
    failed = Success("A check fails.", content=_TEXT)
    variable = {"default": f"127.0.0.1:{port}", "description": "The `ops` setting."}
    return Section(
        title="Operations",
        description="The separate `ops` listener of a node or a gateway serves these. An embedded node has none.",
        server={"url": "http://{ops}", "variables": {"ops": variable}},
        operations=[
            Operation(
                name="getLiveness",
                request="GET /livez",
                summary="Check that the process responds",
                parameters=verbose,
                responses={200: passed, 503: failed},
            ),
            Operation(
                name="getReadiness",
                request="GET /readyz",
                summary="Check that the process can serve requests",
                parameters=verbose,
                responses={200: passed, 503: failed},
            ),
            Operation(
                name="getMetrics",
                request="GET /metrics",
                summary="Get the metrics",
                responses={200: Success("The metrics in the Prometheus text format.", content=_TEXT)},
            ),
        ],
    )
