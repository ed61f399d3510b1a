"""In-process ASGI client that sends raw requests and formats the raw responses for data-driven scripts."""

import asyncio
import json
import re
from typing import Any
from urllib.parse import unquote

from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.fanout import offering

CLIENT = ("10.0.0.1", 1234)
ON_EVERY_RESPONSE = frozenset(h.COMMON)


class Exchange:
    """One request and the response messages that the application sent for it."""

    def __init__(self, method: str, target: bytes, headers: list[tuple[bytes, bytes]], body: list[bytes]) -> None:
        self.method = method
        self.target, _, self.query = target.partition(b"?")
        self.headers = headers
        self._chunks = body
        self.status: int | None = None
        self.answered: list[tuple[bytes, bytes]] = []
        self.pieces: list[bytes] = []
        self.ended = False
        self.offers = True
        """Whether the scope offers the server's push extension."""
        self.pushed = 0
        """Number of chunks that arrived through the push extension instead of ``send``."""
        self.full = self.fills = False
        """Whether the client stops reading now, or after the next pushed chunk. ``send`` blocks until ``take``."""
        self.stays_open = False
        """Whether the request body continues after the queued chunks."""
        self._moved = asyncio.Event()
        self._taken = asyncio.Event()
        self._left = False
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
            "extensions": offering(self._push) if self.offers else {},
        }

    def begin(self, app: Any, root_path: str = "") -> None:
        self._task = asyncio.ensure_future(app(self.scope(root_path), self._receive, self._send))

    async def finish(self) -> None:
        assert self._task is not None
        await self._task

    @property
    def done(self) -> bool:
        return self._task is not None and self._task.done()

    def leave(self) -> None:
        """Close the client's connection."""
        self._left = True
        self._moved.set()

    def come(self, chunk: bytes) -> None:
        """Deliver another chunk of the request body."""
        self._chunks.append(chunk)
        self._moved.set()

    def cut(self) -> None:
        """Simulate a server crash by cancelling the request in flight."""
        if self._task is not None:
            self._task.cancel()

    async def _receive(self) -> dict[str, Any]:
        while not self._chunks and not self._left:
            self._moved.clear()
            await self._moved.wait()
        if self._chunks:
            chunk = self._chunks.pop(0)
            return {"type": "http.request", "body": chunk, "more_body": bool(self._chunks) or self.stays_open}
        return {"type": "http.disconnect"}

    def _push(self, body: bytes, chunk: bytes) -> bool:
        assert self.pieces, "push before the first body chunk was sent"
        assert not self.ended, "data after the end of the response"
        assert chunk == b"%x\r\n%b\r\n" % (len(body), body)
        if self.full or self._left:
            return False
        self.pieces.append(body)
        self.pushed += 1
        self.full = self.fills
        return True

    def take(self) -> None:
        """Resume reading the response."""
        self.full = False
        self._taken.set()

    async def _send(self, message: dict[str, Any]) -> None:
        while self.full:
            self._taken.clear()
            await self._taken.wait()
        if message["type"] == "http.response.start":
            assert self.status is None, "response started twice"
            self.status, self.answered = message["status"], list(message["headers"])
            assert all(name == name.lower() for name, _ in self.answered)
            assert set(self.answered) >= ON_EVERY_RESPONSE, "response lacks CORS or security headers"
        else:
            assert self.status is not None, "body before the start of the response"
            assert not self.ended, "data after the end of the response"
            self.pieces.append(message.get("body", b""))
            self.ended = not message.get("more_body", False)

    def header(self, name: bytes) -> bytes | None:
        return dict(self.answered).get(name)

    @property
    def body(self) -> bytes:
        return b"".join(self.pieces)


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
    return re.sub(rb"\\(x[0-9a-f]{2}|[rn0])", _byte, text.encode())


def _byte(match: re.Match[bytes]) -> bytes:
    code = match[1]
    return {b"r": b"\r", b"n": b"\n", b"0": b"\0"}.get(code) or bytes([int(code[1:], 16)])


def shown(exchange: Exchange) -> str:
    """Format the response as its status, headers, and body lines prefixed with ``> ``. Errors take one line.

    Headers that every response or every error must have are asserted and omitted.
    """
    length = exchange.header(b"content-length")
    taken = {*ON_EVERY_RESPONSE}
    if length is not None and exchange.method != "HEAD":
        assert int(length) == len(exchange.body), "Content-Length does not match the body"
        taken.add((b"content-length", length))
    first, lines = str(exchange.status), _lines(exchange.body)
    if exchange.status is not None and exchange.status >= 400:
        assert {(b"content-type", b"application/json"), (b"cache-control", b"no-store")} <= set(exchange.answered)
        taken |= {(b"content-type", b"application/json"), (b"cache-control", b"no-store")}
        if exchange.body:
            error = json.loads(exchange.body)["error"]
            assert exchange.status not in {400, 413, 414} or "field" in error, "error does not name the invalid field"
            about = "".join(f" {key}={value}" for key, value in error.items() if key not in {"code", "message"})
            first, lines = f"{first} {error['code']}{about}: {error['message']}", []
    headers = [header for header in exchange.answered if header not in taken]
    return "\n".join([first, *(f"{name.decode()}: {value.decode('latin-1')}" for name, value in headers), *lines])


def _lines(body: bytes) -> list[str]:
    if len(body) > 2_000:
        return [f"> ({len(body)} bytes)"]
    text = body.decode(errors="backslashreplace")
    text = re.sub(r"[\x00-\x09\x0b-\x1f\x7f]", lambda match: repr(match[0])[1:-1], text)
    return [f"> {line}" for line in text.split("\n")] if text else []
