"""Client of the subprocess that merges and validates Yjs updates.

A merge can take a second, which is too long to block the event loop.
"""

import asyncio
import contextlib
import sys
from asyncio.subprocess import Process

from durable_streams_client._internal import lib0
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.yjs.merge_worker import CHECK, DONE, MERGE, message

IDLE_S = 10.0
"""Idle time after which the subprocess exits. Starting it again takes about 0.2 seconds."""
LIMIT_S = 120.0


class Merger:
    """Handle to the subprocess, which is started on demand and handles one request at a time."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._process: Process | None = None
        self._idle: asyncio.TimerHandle | None = None

    async def merge(self, updates: bytes) -> list[bytes]:
        """Merge updates into a few equivalent ones. Every input and output update is length-prefixed.

        Raises:
            ValueError: An update is malformed.
            Unavailable: The subprocess failed or timed out.
        """
        return list(map(lib0.frame, lib0.split(await self._ask(MERGE, updates))))

    async def check(self, updates: bytes) -> None:
        """Check that clients can decode the length-prefixed updates.

        Raises:
            ValueError: An update is invalid.
            Unavailable: The subprocess failed or timed out.
        """
        await self._ask(CHECK, updates)

    async def aclose(self) -> None:
        """Kill the subprocess, even if it is handling a request."""
        process, self._process = self._process, None
        if self._idle is not None:
            self._idle.cancel()
        if process is not None and process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _ask(self, kind: bytes, updates: bytes) -> bytes:
        asked = message(kind, updates)
        async with self._turn:
            try:
                async with asyncio.timeout(LIMIT_S):
                    done, answer = await self._answer(asked)
            except (OSError, asyncio.IncompleteReadError, TimeoutError) as error:
                await self.aclose()
                raise Unavailable(f"Yjs merge process failed: {type(error).__name__} {error}") from None
            # On cancellation, the unread response would be mistaken for the response to the next request.
            except BaseException:
                await self.aclose()
                raise
            self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._rest)
        if not done:
            raise ValueError(answer.decode())
        return answer

    async def _answer(self, asked: bytes) -> tuple[bool, bytes]:
        if self._idle is not None:
            self._idle.cancel()
        if self._process is None or self._process.returncode is not None:
            command = (sys.executable, "-m", "durable_streams_cluster.features.yjs.merge_worker")
            pipe = asyncio.subprocess.PIPE
            self._process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        to, out = self._process.stdin, self._process.stdout
        assert to is not None
        assert out is not None
        to.write(asked)
        await to.drain()
        head = await out.readexactly(5)
        return head[:1] == DONE, await out.readexactly(int.from_bytes(head[1:], "big"))

    def _rest(self) -> None:
        """Close the stdin of the subprocess, which makes it exit."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            self._process = None
