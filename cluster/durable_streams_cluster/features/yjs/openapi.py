"""The description of the Yjs API."""

from collections.abc import Iterable
from dataclasses import replace

from durable_streams_cluster.features.yjs.paths import BINARY, MAX_NAME_CHARS
from durable_streams_cluster.features.yjs.responses import translate_code
from durable_streams_cluster.http_api.openapi import streams
from durable_streams_cluster.http_api.openapi.model import (
    BYTES,
    Error,
    Header,
    Operation,
    Query,
    Section,
    Segment,
    Success,
    explain,
    matching,
    one_of,
)

_URL = "/v1/yjs/{service}/docs/{document}"
_NAME = f"[A-Za-z0-9_-]{{1,{MAX_NAME_CHARS}}}"
_TARGET = (
    Segment("service", "A namespace of documents.", matching(f"[A-Za-z0-9._-]{{1,{MAX_NAME_CHARS}}}")),
    Segment("document", "The document's name, which may contain slashes.", matching("[A-Za-z0-9_/-]+")),
    Query("awareness", "Address this awareness stream, such as `default`, instead of the document.", matching(_NAME)),
)
_UPDATES = {BINARY: explain(BYTES, "Updates, each with a lib0 length prefix.")}
_CREATED = (streams.LOCATION, streams.TAIL_OFFSET, *streams.EXPIRY)
_ECHOED = [Header(name, "Echoed if the request has `Producer-Id`.") for name in ("Producer-Epoch", "Producer-Seq")]
_NO_AWARENESS = Error(404, "STREAM_NOT_FOUND")
_STORE_ERRORS = (*streams.BODY_ERRORS, *streams.WRITE_ERRORS, streams.QUOTA_EXCEEDED, Error(413, "stream_full"))


def _routes(method: str) -> list[str]:
    return [f"yjs.document.{method}", f"yjs.awareness.{method}"]


def _errors(errors: Iterable[Error]) -> list[Error]:
    """Return these errors and those of every operation, with the codes of the Yjs protocol."""
    originals = (*streams.LOOKUP_ERRORS, *errors)
    return [error._replace(code=translate_code(error.status, error.code)) for error in originals]


SECTION = Section(
    title="Yjs",
    description="Collaborative documents and their awareness streams. Scopes refer to `yjs/SERVICE/DOCUMENT`.",
    operations=[
        Operation(
            name="createDocument",
            request=f"PUT {_URL}",
            routes=_routes("put"),
            summary="Create a document or an awareness stream",
            description="If the document already exists, a request with a body gets 409.",
            scopes="`create`, or `read` or `append` if it exists",
            parameters=[*_TARGET, *streams.SET_EXPIRY, streams.BODY_CODING],
            body=_UPDATES,
            responses={200: Success("It already exists.", _CREATED), 201: Success("It was created.", _CREATED)},
            errors=_errors([*_STORE_ERRORS, Error(409, "config_mismatch")]),
        ),
        Operation(
            name="updateDocument",
            request=f"POST {_URL}",
            routes=_routes("post"),
            summary="Append updates",
            scopes="`append`, or `read` for an awareness stream and for a close without a body, which has no effect",
            parameters=[
                *_TARGET,
                Header(
                    "Stream-Expected-Id",
                    "Respond with 404 if the document's `Stream-Id` differs. Awareness streams reject it.",
                    streams.STREAM_ID,
                ),
                Header("Producer-Id", "Accepted for compatibility. A repeated update is harmless without it."),
                *_ECHOED,
                streams.BODY_CODING,
            ],
            body=_UPDATES,
            responses={
                200: Success("A producer's updates were stored.", [streams.NEXT_OFFSET, *_ECHOED]),
                204: Success("The updates were stored or published.", [streams.NEXT_OFFSET]),
            },
            errors=_errors([*_STORE_ERRORS, streams.FORBIDDEN_PRODUCER]),
        ),
        Operation(
            name="readDocument",
            request=f"GET {_URL}",
            routes=_routes("get"),
            summary="Read updates or a snapshot",
            description="Awareness streams and catch-up reads that span several pages are not compressed.",
            scopes="`read`",
            parameters=[
                *_TARGET,
                Query(
                    "offset",
                    "Where to start, as in a stream. `snapshot` redirects to the latest snapshot.",
                    matching(f"-1|now|snapshot|{streams.OFFSET_PATTERN}(_snapshot)?"),
                ),
                replace(
                    streams.LIVE,
                    description="As in a stream. `true` means `long-poll` for a document and `sse` for awareness.",
                    schema=one_of("long-poll", "sse", "true", "false"),
                ),
                *streams.READ_OPTIONS,
            ],
            responses={
                **streams.describe_page(
                    "Updates, events, or a snapshot as one update without a length prefix.",
                    [Header("Stream-Id", "The document's opaque ID.", streams.STREAM_ID)],
                    _UPDATES,
                ),
                307: Success("The response to `offset=snapshot`.", [Header("Location", "Where to start reading.")]),
            },
            errors=_errors(
                [streams.NOT_ACCEPTABLE, streams.OFFSET_GONE, streams.DATA_LOSS, Error(404, "SNAPSHOT_NOT_FOUND")]
            ),
        ),
        Operation(
            name="headDocument",
            request=f"HEAD {_URL}",
            routes=_routes("head"),
            summary="Get the state of a document or an awareness stream",
            scopes="`read`",
            parameters=_TARGET,
            responses={200: Success("It exists.", streams.INFO_HEADERS)},
            errors=_errors([_NO_AWARENESS]),
        ),
        Operation(
            name="deleteDocument",
            request=f"DELETE {_URL}",
            routes=_routes("delete"),
            summary="Delete a document or an awareness stream",
            scopes="`delete`",
            parameters=_TARGET,
            responses={204: Success("It was deleted.")},
            errors=_errors([*streams.WRITE_ERRORS, _NO_AWARENESS]),
        ),
    ],
)
