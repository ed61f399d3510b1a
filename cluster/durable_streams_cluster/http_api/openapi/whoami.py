"""The description of the route that describes the caller."""

from durable_streams_cluster.auth.scopes import OPERATIONS
from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    BOOLEAN,
    STRING,
    TIME,
    Operation,
    Section,
    Success,
    array,
    explain,
    nullable,
    one_of,
    record,
)

_CALLER = record(
    {
        "authEnabled": explain(BOOLEAN, "If false, every request is allowed."),
        "anonymous": explain(BOOLEAN, "Whether the request had no credentials, or authentication is disabled."),
        "name": explain(nullable(STRING), "An entry of the auth file, or a token's issuer and subject."),
        "expiresAt": explain(nullable(TIME), "When the server stops accepting the credentials."),
        "scopes": explain(array(STRING), "The caller's scopes, such as `read+append:chats/`."),
        "admin": explain(BOOLEAN, "Whether the caller has the `admin` scope."),
        "grants": explain(
            record(dict.fromkeys(OPERATIONS, array(STRING))),
            "The decoded paths of the scopes, by operation. An empty string means all streams, and a path that ends "
            "with a slash is a prefix.",
        ),
        "server": record({"kind": one_of("node", "gateway"), "version": STRING}),
    }
)

SECTION = Section(
    title="Caller",
    description="A client can find out what it may do before it tries.",
    operations=[
        Operation(
            name="whoAmI",
            request="GET /v1/whoami",
            routes=["whoami"],
            summary="Describe the caller and its permissions",
            description="A request without credentials succeeds too, and describes the anonymous caller.",
            scopes="none",
            responses={200: Success("The caller.", content={"application/json": _CALLER})},
            errors=[*streams.API_ERRORS, *streams.ROUTE_ERRORS],
        )
    ],
)
