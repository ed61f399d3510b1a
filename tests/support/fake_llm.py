"""Fake LLM server that streams tokens as server-sent events at a configurable rate."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Mapping, Sequence

from tests.support.server_process import LOOPBACK

END = b"data: [DONE]\n\n"


def event(number: int) -> bytes:
    """Return one token event in OpenAI's format."""
    return _encode_chunk({"content": f"t{number} "})


def _encode_chunk(delta: Mapping[str, str], finish_reason: str | None = None) -> bytes:
    chunk = {
        "id": "chatcmpl-1",
        "object": "chat.completion.chunk",
        "created": 1,
        "model": "scripted",
        "choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}],
    }
    return f"data: {json.dumps(chunk)}\n\n".encode()


def _build_events(tokens: int) -> list[bytes]:
    return [*map(event, range(tokens)), _encode_chunk({}, "stop"), END]


def expected_body(tokens: int) -> bytes:
    """Return the complete response body for a request to ``/TOKENS/...``."""
    return b"".join(_build_events(tokens))


def raw_response(status: int, headers: Sequence[tuple[str, str]], body: bytes = b"") -> bytes:
    """Serialize a response for ``FakeLlm.raw_responses``."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in (*headers, ("content-length", len(body))))
    return f"HTTP/1.1 {status} Status\r\n{lines}\r\n".encode("latin-1") + body


class FakeLlm:
    """A server that responds to ``POST /TOKENS/...`` with that many tokens, ``pause_s`` apart.

    For ``/TOKENS/broken``, it closes the connection without the final HTTP chunk.
    """

    def __init__(self) -> None:
        self.url = ""
        self.pause_s = 0.02
        self.request_count = 0
        self.raw_responses: list[bytes] = []
        """Complete HTTP responses for the next requests, whatever their paths."""
        self.headers: Mapping[bytes, bytes] = {}
        """Headers of the last request."""
        self.tasks: set[asyncio.Task[None]] = set()
        self.client_disconnected = asyncio.Event()
        """Set when a client disconnects before the end of a response."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        task = asyncio.current_task()
        assert task is not None
        self.tasks.add(task)
        try:
            await self._handle_requests(reader, writer)
        finally:
            self.tasks.discard(task)
            writer.close()

    async def _handle_requests(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(EOFError, OSError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                first, *lines = head.split(b"\r\n")
                fields = (line.partition(b":") for line in lines)
                self.headers = {name.lower(): value.strip() for name, _, value in fields}
                await reader.readexactly(int(self.headers.get(b"content-length", b"0")))
                self.request_count += 1
                if self.raw_responses:
                    writer.write(self.raw_responses.pop(0))
                    continue
                _, tokens, *rest = first.split(b" ")[1].split(b"/")
                if not tokens.isdigit():
                    writer.write(b"HTTP/1.1 404 Not Found\r\ncontent-length: 13\r\n\r\nno such model")
                    continue
                await self._stream_tokens(int(tokens), reader, writer)
                if rest == [b"broken"]:
                    break
                writer.write(b"0\r\n\r\n")

    async def _stream_tokens(self, tokens: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        headers = b"content-type: text/event-stream\r\ntransfer-encoding: chunked"
        writer.write(b"HTTP/1.1 200 OK\r\n%b\r\n\r\n" % headers)
        for chunk in _build_events(tokens):
            if reader.at_eof():
                self.client_disconnected.set()
                raise EOFError
            writer.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
            await writer.drain()
            await asyncio.sleep(self.pause_s)


@contextlib.asynccontextmanager
async def running_llm() -> AsyncIterator[FakeLlm]:
    """Run the server on loopback for the duration of the block."""
    llm = FakeLlm()
    listener = await asyncio.start_server(llm.serve, LOOPBACK, 0)
    llm.url = f"http://{LOOPBACK}:{listener.sockets[0].getsockname()[1]}"
    try:
        yield llm
    finally:
        listener.close()
        tasks = tuple(llm.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _serve_forever() -> None:
    async with running_llm() as llm:
        print(llm.url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve_forever())
