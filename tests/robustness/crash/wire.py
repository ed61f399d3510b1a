"""A minimal, fast HTTP/1.1 client that never retries."""

import asyncio
import dataclasses
import json
from collections.abc import Mapping

REQUEST_TIMEOUT_S = 20.0


class IncompleteResponseError(Exception):
    """The connection closed or timed out before the response was complete, so the outcome is unknown."""


@dataclasses.dataclass(frozen=True, slots=True)
class Response:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def offset(self) -> str:
        return self.headers.get("stream-next-offset", "")

    @property
    def closed(self) -> bool:
        return self.headers.get("stream-closed", "").lower() == "true"

    @property
    def code(self) -> str:
        """The machine-readable error code in the body, whether nested under ``error`` or at the top level."""
        try:
            body = json.loads(self.body)
            error = body.get("error", body)
            return str(error.get("code", "") if isinstance(error, dict) else error)
        except (ValueError, AttributeError):
            return ""


class Connection:
    """A keep-alive connection for sequential requests. It reconnects after it has been closed."""

    def __init__(self, host: str, port: int) -> None:
        self._address = host, port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(
        self, method: str, path: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> Response:
        head = [f"{method} {path} HTTP/1.1", f"host: {self._address[0]}:{self._address[1]}"]
        head += [f"{name}: {value}" for name, value in (headers or {}).items()]
        if method in {"POST", "PUT"}:
            head.append(f"content-length: {len(body)}")
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                if self._streams is None:
                    self._streams = await asyncio.open_connection(*self._address, limit=1 << 20)
                reader, writer = self._streams
                writer.write("\r\n".join([*head, "", ""]).encode() + body)
                await writer.drain()
                return await self._read_response(reader, method)
        except (OSError, EOFError, TimeoutError, ValueError, asyncio.LimitOverrunError) as error:
            self.close()
            raise IncompleteResponseError(f"{method} {path}: {error!r}") from error
        except BaseException:
            self.close()
            raise

    async def _read_response(self, reader: asyncio.StreamReader, method: str) -> Response:
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        status = int(head[0].split(" ", 2)[1])
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in head[1:-2])}
        body = b""
        if method != "HEAD" and status not in {204, 304}:
            if headers.get("transfer-encoding", "") == "chunked":
                while size := int(await reader.readuntil(b"\r\n"), 16):
                    body += (await reader.readexactly(size + 2))[:-2]
                await reader.readexactly(2)
            elif "content-length" in headers:
                body = await reader.readexactly(int(headers["content-length"]))
            else:
                raise ValueError(f"response has no length: {head}")
        if headers.get("connection", "").lower() == "close":
            self.close()
        return Response(status, headers, body)

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None
