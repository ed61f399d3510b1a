"""The JavaScript module for multiplexed reads, for pages that have no build step."""

import hashlib
from pathlib import Path

from durable_streams_cluster.http_api import caching
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.responses import Response

# `make js` bundles this file from client/js.
_SOURCE = Path(__file__).with_name("durable-streams.js").read_bytes()
_ETAG = caching.format_etag(hashlib.sha256(_SOURCE).hexdigest()[:32].encode(), None)


def respond(request_headers: Headers) -> Response:
    """Return the module. Its URL has no version, so browsers must revalidate it."""
    headers = [*COMMON, (b"etag", _ETAG), (b"cache-control", b"no-cache")]
    if caching.matches(request_headers.get(b"if-none-match"), _ETAG):
        return Response(304, headers)
    return Response(200, [*headers, (b"content-type", b"text/javascript; charset=utf-8")], _SOURCE)
