"""Has updates merged and checked by another process: it may take a second, and would hold this one's loop for it."""

import asyncio
import contextlib
import sys
from asyncio.subprocess import Process

from durable_streams_client._internal import lib0
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.yjs.merge_worker import CHECK, DONE, MERGE, message

IDLE_S = 10.0
"""After so long without work the process ends. To start one takes a fifth of a second."""
LIMIT_S = 120.0


class Merger:
    """Does one thing after the other."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._process: Process | None = None
        self._idle: asyncio.TimerHandle | None = None

    async def merge(self, updates: bytes) -> list[bytes]:
        """Few that say the same (``merge``). All stand behind their lengths. Raises ValueError, Unavailable."""
        return list(map(lib0.frame, lib0.split(await self._ask(MERGE, updates))))

    async def check(self, updates: bytes) -> None:
        """Raise ValueError: a client could not read one of them. Raises Unavailable."""
        await self._ask(CHECK, updates)

    async def aclose(self) -> None:
        """End the process, whatever it does."""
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
                raise Unavailable(f"updates cannot be merged: {type(error).__name__} {error}") from None
            except BaseException:  # Its answer would be taken for that of the next one.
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
        """Let the process end by itself."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            self._process = None
