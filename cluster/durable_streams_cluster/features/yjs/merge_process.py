"""Client of the subprocesses that merge and validate Yjs updates.

A merge can take a second, which is too long to block the event loop.
"""

import asyncio
import contextlib
import sys
from asyncio.subprocess import Process

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.work_queue import SIZE_CLASSES, WorkQueue, size_class
from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_worker import MERGE, OK, VALIDATE, encode_message
from durable_streams_proto import lib0

IDLE_TIMEOUT_S = 10.0
"""Idle time after which the subprocess exits. Starting it again takes about 0.2 seconds."""
REQUEST_TIMEOUT_S = 120.0
"""The deadline of a request. A subprocess that misses it is killed, and the next request starts a new one."""
KILL_TIMEOUT_S = 1.0
"""The wait for a killed subprocess. One that is blocked on a hung disk does not exit."""


class MergePool:
    """One subprocess for each size class, so that a small request never waits for a large one."""

    def __init__(self, merge_bytes: int) -> None:
        """Create the pool. ``merge_bytes`` is each subprocess's memory for decoded updates."""
        self._queue = WorkQueue()
        self._processes = [_MergeProcess(merge_bytes) for _ in SIZE_CLASSES]

    async def merge(self, updates: bytes, max_bytes: int) -> list[bytes]:
        """Run ``merge_into_segments`` in a subprocess. Every input and output update is length-prefixed.

        Raises:
            ValueError: An update is malformed.
            Unavailable: The subprocess failed or timed out.
        """
        merged = await self._call(MERGE, lib0.frame(b"%d" % max_bytes) + updates)
        return list(map(lib0.frame, lib0.split(merged)))

    async def validate(self, updates: bytes) -> None:
        """Check that clients can decode the length-prefixed updates.

        Raises:
            ValueError: An update is invalid.
            Unavailable: The subprocess failed or timed out.
        """
        await self._call(VALIDATE, updates)

    async def aclose(self) -> None:
        """Kill the subprocesses, even if they are handling requests."""
        for process in self._processes:
            await process.aclose()

    async def _call(self, kind: bytes, payload: bytes) -> bytes:
        async with self._queue.permit(len(payload)):
            return await self._processes[size_class(len(payload))].call(encode_message(kind, payload))


class _MergeProcess:
    """Handle to one subprocess, which is started on demand. Calls must not overlap."""

    def __init__(self, merge_bytes: int) -> None:
        self._merge_bytes = merge_bytes
        self._process: Process | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    async def aclose(self) -> None:
        """Kill the subprocess, even if it is handling a request."""
        process = self._process
        self._process = None
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if process is not None and process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), KILL_TIMEOUT_S)

    async def call(self, request: bytes) -> bytes:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                is_ok, response = await self._exchange(request)
        except (OSError, asyncio.IncompleteReadError, TimeoutError) as error:
            await self.aclose()
            raise Unavailable(f"Yjs merge process failed: {type(error).__name__} {error}") from None
        # On cancellation, the unread response would be mistaken for the response to the next request.
        except BaseException:
            await self.aclose()
            raise
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._stop_idle_process)
        if not is_ok:
            raise ValueError(response.decode())
        return response

    async def _exchange(self, request: bytes) -> tuple[bool, bytes]:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._process is None or self._process.returncode is not None:
            command = (sys.executable, "-m", merge_worker.__name__, str(self._merge_bytes))
            pipe = asyncio.subprocess.PIPE
            self._process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        stdin = self._process.stdin
        stdout = self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(request)
        await stdin.drain()
        header = await stdout.readexactly(5)
        return header[:1] == OK, await stdout.readexactly(int.from_bytes(header[1:], "big"))

    def _stop_idle_process(self) -> None:
        """Close the stdin of the subprocess, which makes it exit."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            self._process = None
