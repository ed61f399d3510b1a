"""In-process ASGI client that sends raw requests and formats the raw responses for data-driven scripts."""

import asyncio
import json
import re
from typing import Any
from urllib.parse import unquote

from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.push import PUSH_KEY

CLIENT = ("10.0.0.1", 1234)
COMMON_HEADERS = frozenset(h.COMMON)


class Exchange:
    """One request and the response messages that the application sent for it."""

    def __init__(self, method: str, target: bytes, headers: list[tuple[bytes, bytes]], body: list[bytes]) -> None:
        self.method = method
        self.target, _, self.query = target.partition(b"?")
        self.headers = headers
        self._chunks = body
        self.status: int | None = None
        self.response_headers: list[tuple[bytes, bytes]] = []
        self.response_chunks: list[bytes] = []
        self.ended = False
        self.supports_push = True
        """Whether the scope offers the server's push extension."""
        self.pushed = 0
        """Number of chunks that arrived through the push extension instead of ``send``."""
        self.paused = self.pause_after_push = False
        """Whether the client stops reading now, or after the next pushed chunk.

        ``send`` then blocks until ``resume_reading`` is called.
        """
        self.more_body = False
        """Whether the request body continues after the queued chunks."""
        self._request_changed = asyncio.Event()
        self._resumed = asyncio.Event()
        self._disconnected = False
        self._task: asyncio.Task[None] | None = None

    def scope(self, root_path: str = "") -> dict[str, Any]:
        return {
            "type": "http",
            "method": self.method,
            "scheme": "http",
            "path": unquote(self.target.decode("latin-1"), errors="replace"),
            "raw_path": self.target,
            "root_path": root_path,
            "query_string": self.query,
            "headers": self.headers,
            "client": CLIENT,
            PUSH_KEY: self._push if self.supports_push else None,
        }

    def start(self, app: Any, root_path: str = "") -> None:
        self._task = asyncio.ensure_future(app(self.scope(root_path), self._receive, self._send))

    async def finish(self) -> None:
        assert self._task is not None
        await self._task

    @property
    def done(self) -> bool:
        return self._task is not None and self._task.done()

    def disconnect(self) -> None:
        """Close the client's connection."""
        self._disconnected = True
        self._request_changed.set()

    def send_chunk(self, chunk: bytes) -> None:
        """Deliver another chunk of the request body."""
        self._chunks.append(chunk)
        self._request_changed.set()

    def cancel(self) -> None:
        """Simulate a server crash by cancelling the request in flight."""
        if self._task is not None:
            self._task.cancel()

    async def _receive(self) -> dict[str, Any]:
        while not self._chunks and not self._disconnected:
            self._request_changed.clear()
            await self._request_changed.wait()
        if self._chunks:
            chunk = self._chunks.pop(0)
            return {"type": "http.request", "body": chunk, "more_body": bool(self._chunks) or self.more_body}
        return {"type": "http.disconnect"}

    def _push(self, body: bytes) -> bool:
        assert self.response_chunks, "push before the first body chunk was sent"
        assert not self.ended, "data after the end of the response"
        if self.paused or self._disconnected:
            return False
        self.response_chunks.append(body)
        self.pushed += 1
        self.paused = self.pause_after_push
        return True

    def resume_reading(self) -> None:
        """Resume reading the response."""
        self.paused = False
        self._resumed.set()

    async def _send(self, message: dict[str, Any]) -> None:
        while self.paused:
            self._resumed.clear()
            await self._resumed.wait()
        if message["type"] == "http.response.start":
            assert self.status is None, "response started twice"
            self.status = message["status"]
            self.response_headers = list(message["headers"])
            assert all(name == name.lower() for name, _ in self.response_headers)
            assert set(self.response_headers) >= COMMON_HEADERS, "response lacks CORS or security headers"
        else:
            assert self.status is not None, "body before the start of the response"
            assert not self.ended, "data after the end of the response"
            self.response_chunks.append(message.get("body", b""))
            self.ended = not message.get("more_body", False)

    def header(self, name: bytes) -> bytes | None:
        return dict(self.response_headers).get(name)

    @property
    def body(self) -> bytes:
        return b"".join(self.response_chunks)


def parse(text: str) -> Exchange:
    r"""Parse a request: a request line, headers, an empty line and the body.

    Escapes such as ``\xNN`` denote bytes, and a ``+++`` line separates body chunks.
    """
    head, _, body = text.partition("\n\n")
    first, *rest = head.split("\n")
    method, _, target = first.partition(" ")
    pairs = (line.partition(":") for line in rest)
    headers = [(raw(name).strip().lower(), raw(value).strip()) for name, _, value in pairs]
    headers.append((b"host", b"h"))
    return Exchange(method, raw(target), headers, [raw(chunk) for chunk in body.split("\n+++\n")])


def raw(text: str) -> bytes:
    return re.sub(rb"\\(x[0-9a-f]{2}|[rn0])", _unescape, text.encode())


def _unescape(match: re.Match[bytes]) -> bytes:
    code = match[1]
    return {b"r": b"\r", b"n": b"\n", b"0": b"\0"}.get(code) or bytes([int(code[1:], 16)])


def format_response(exchange: Exchange) -> str:
    """Format the response as its status, headers, and body lines prefixed with ``> ``. Errors take one line.

    Headers that every response or every error must have are asserted and omitted.
    """
    length = exchange.header(b"content-length")
    omitted = {*COMMON_HEADERS, h.SANDBOX}
    if exchange.status == 200 and exchange.header(b"stream-next-offset") and exchange.body:
        is_sse = exchange.header(b"content-type") == b"text/event-stream"
        assert is_sse or h.SANDBOX in exchange.response_headers, "stream content is not sandboxed"
    if length is not None and exchange.method != "HEAD":
        assert int(length) == len(exchange.body), "Content-Length does not match the body"
        omitted.add((b"content-length", length))
    first = str(exchange.status)
    lines = _body_lines(exchange.body)
    if exchange.status is not None and exchange.status >= 400:
        assert {(b"content-type", b"application/json"), (b"cache-control", b"no-store")} <= set(
            exchange.response_headers
        )
        omitted |= {(b"content-type", b"application/json"), (b"cache-control", b"no-store")}
        if exchange.body:
            error = json.loads(exchange.body)["error"]
            assert exchange.status not in {400, 413, 414} or "field" in error, "error does not name the invalid field"
            details = "".join(f" {key}={value}" for key, value in error.items() if key not in {"code", "message"})
            first = f"{first} {error['code']}{details}: {error['message']}"
            lines = []
    headers = [header for header in exchange.response_headers if header not in omitted]
    return "\n".join([first, *(f"{name.decode()}: {value.decode('latin-1')}" for name, value in headers), *lines])


def _body_lines(body: bytes) -> list[str]:
    if len(body) > 2_000:
        return [f"> ({len(body)} bytes)"]
    text = body.decode(errors="backslashreplace")
    text = re.sub(r"[\x00-\x09\x0b-\x1f\x7f]", lambda match: repr(match[0])[1:-1], text)
    return [f"> {line}" for line in text.split("\n")] if text else []
