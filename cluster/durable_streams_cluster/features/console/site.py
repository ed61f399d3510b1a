"""The console's files and their response headers. The files reveal no data, so they need no credentials."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import NamedTuple

from durable_streams_cluster.http_api import caching
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.responses import Response

STATIC_DIR = Path(__file__).parent / "static"

_CONTENT_TYPES: Mapping[str, bytes] = {
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
_NONCE_PLACEHOLDER = b"{nonce}"
_PAGE_POLICY = (
    b"default-src 'none'; script-src 'nonce-%b'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    b"require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content-Security-Policy of the page.

Scripts need a nonce, which the entry module passes on to its imports. ``script-src 'self'`` would also allow any stream
with a JavaScript content type, because streams have the same origin.
"""
_SECURITY_HEADERS = (
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"cross-origin-resource-policy", b"same-origin"),
)


class _Asset(NamedTuple):
    content_type: bytes
    etag: bytes
    body: bytes


class ConsoleSite:
    """Serves the console from memory, so a request never touches the file system."""

    def __init__(self, directory: Path, rng: Random) -> None:
        """Load the files under ``directory``. ``rng`` generates nonces, so it must be cryptographically secure."""
        self._rng = rng
        self._page = (directory / "index.html").read_bytes()
        self._assets = {
            path.relative_to(directory).as_posix().encode(): _load_asset(path)
            for path in directory.rglob("*")
            if path.suffix in _CONTENT_TYPES
        }

    def respond(self, name: bytes, request_headers: Headers) -> Response | None:
        """Return the file at the relative URL ``name``, or None if there is none. The empty name is the page."""
        if not name:
            return self._render_page()
        asset = self._assets.get(name)
        if asset is None:
            return None
        # File names have no version, so the browser must revalidate, or it would mix files from before an upgrade.
        headers = [*_SECURITY_HEADERS, (b"etag", asset.etag), (b"cache-control", b"no-cache")]
        if caching.matches(request_headers.get(b"if-none-match"), asset.etag):
            return Response(304, headers)
        return Response(200, [*headers, (b"content-type", asset.content_type)], asset.body)

    def _render_page(self) -> Response:
        nonce = self._rng.randbytes(16).hex().encode()
        headers = [
            *_SECURITY_HEADERS,
            (b"content-security-policy", _PAGE_POLICY % nonce),
            (b"cross-origin-opener-policy", b"same-origin"),
            (b"referrer-policy", b"same-origin"),  # With no-referrer, Firefox sends "Origin: null" with a POST.
            (b"cache-control", caching.NO_STORE),
            (b"content-type", b"text/html; charset=utf-8"),
        ]
        return Response(200, headers, self._page.replace(_NONCE_PLACEHOLDER, nonce))


def _load_asset(path: Path) -> _Asset:
    body = path.read_bytes()
    etag = caching.format_etag(hashlib.sha256(body).hexdigest()[:32].encode(), None)
    return _Asset(_CONTENT_TYPES[path.suffix], etag, body)
