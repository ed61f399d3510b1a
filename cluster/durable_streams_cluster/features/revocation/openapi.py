"""The description of the route that revokes tokens."""

from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    STRING,
    Operation,
    Section,
    Success,
    explain,
    nullable,
    record,
)

_BODY = record(
    {"subject": explain({**STRING, "minLength": 1}, "The `sub` claim of the tokens.")},
    issued_before=explain(nullable({"type": "number"}), "The caller's time in Unix seconds. Defaults to the server's."),
)

SECTION = Section(
    title="Tokens",
    description="A backend can revoke a user's tokens, whether it has minted them or an identity provider has.",
    operations=[
        Operation(
            name="revokeTokens",
            request="POST /v1/stream/__ds/revoke-tokens",
            routes=["tokens.revoke"],
            summary="Revoke the tokens of a subject",
            scopes="`revoke` or `admin`",
            body={"application/json": _BODY},
            is_body_required=True,
            responses={204: Success("The revocation is durable, and takes effect everywhere within five seconds.")},
            errors=[*streams.API_ERRORS, *streams.ROUTE_ERRORS, *streams.BODY_ERRORS, *streams.WRITE_ERRORS],
        )
    ],
)
