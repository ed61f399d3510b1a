"""Synchronization of Yjs awareness: the names, colors and cursors of a document's participants."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

from pycrdt import Awareness

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, AppendRequest, Token
from durable_streams_proto import lib0

LINGER_S = 0.02
"""Local changes within this time are sent as one update."""
RETRY_DELAY_S = 1.0
SEND_TIMEOUT_S = 5.0
LEAVE_TIMEOUT_S = 1.0
"""The timeout for announcing a departure. If that fails, peers expire this participant after 30 seconds."""

log = logging.getLogger(__name__)


class AwarenessSync:
    """The connection of one ``Awareness`` to the server.

    Lost updates are tolerated, because ``Awareness`` rebroadcasts its local state every 15 seconds.
    """

    def __init__(
        self,
        awareness: Awareness,
        url: str,
        name: str,
        token: Token | None,
        headers: RequestHeaders | None,
        tls: Tls | None,
    ) -> None:
        self._awareness = awareness
        self._transport = HttpTransport(url, token, headers, tls, params={"awareness": "default"})
        self._name = name
        self._needs_send = asyncio.Event()

    async def run(self) -> None:
        """Send the local state and receive remote states until cancelled, and then announce the departure."""
        subscription = self._awareness.observe(self._on_change)
        # Advance the clock, because peers ignore an update with clock 0.
        self._apply_safely(lambda: self._awareness.set_local_state(self._awareness.get_local_state()))
        try:
            async with asyncio.TaskGroup() as tasks:
                for coroutine in (self._send_loop(), self._receive_loop(), self._renew_loop()):
                    tasks.create_task(coroutine)
        finally:
            self._awareness.unobserve(subscription)
            await self._leave()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._transport.aclose()

    async def _leave(self) -> None:
        """Announce the departure and remove the remote states. The local state is kept for a later connection."""
        awareness = self._awareness
        state = self._awareness.get_local_state()
        self._apply_safely(lambda: awareness.set_local_state(None))
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await self._send_local_state()
        except (DurableStreamError, TimeoutError) as error:
            log.info("failed to announce departure: %s", error, extra={"fields": {"document": self._name}})
        self._apply_safely(lambda: awareness.set_local_state(state))
        others = [client_id for client_id in awareness.states if client_id != awareness.client_id]
        self._apply_safely(lambda: awareness.remove_awareness_states(others, "left"))

    def _apply_safely(self, change: Callable[[], object]) -> None:
        """Change the awareness and log any exception, so that a bad update or observer cannot stop this task."""
        try:
            change()
        except Exception:
            log.exception("failed to apply awareness update", extra={"fields": {"document": self._name}})

    def _on_change(self, topic: str, event: tuple[dict[str, Any], Any]) -> None:
        if topic == "update" and (event[1] == "local" or event[0]["added"]):  # A new peer needs the local state.
            self._needs_send.set()

    async def _send_loop(self) -> None:
        while True:
            await self._needs_send.wait()
            await asyncio.sleep(LINGER_S)
            self._needs_send.clear()
            try:
                await self._send_local_state()
            except DurableStreamError as error:
                log.info(
                    "failed to send awareness update (retrying): %s",
                    error,
                    extra={"fields": {"document": self._name}},
                )
                self._needs_send.set()
                await asyncio.sleep(RETRY_DELAY_S)
            except Exception:
                log.exception("failed to send awareness update", extra={"fields": {"document": self._name}})

    async def _send_local_state(self) -> None:
        payload = lib0.frame(self._awareness.encode_awareness_update([self._awareness.client_id]))
        await self._transport.begin_append(
            AppendRequest(self._name, payload, "application/octet-stream"), SEND_TIMEOUT_S
        )

    async def _receive_loop(self) -> None:
        while True:
            try:
                async with aclosing(self._transport.follow(self._name, START, 0)) as pages:
                    async for page in pages:
                        self._apply_page(page.data)
            except DurableStreamError as error:
                log.info(
                    "failed to read awareness updates (retrying): %s",
                    error,
                    extra={"fields": {"document": self._name}},
                )
            await asyncio.sleep(RETRY_DELAY_S)

    def _apply_page(self, data: bytes) -> None:
        with suppress(ValueError):  # Any client can send malformed data. Peers resend their states soon.
            for update in lib0.split(data):
                self._apply_safely(partial(self._awareness.apply_awareness_update, update, "remote"))

    async def _renew_loop(self) -> None:
        awareness = self._awareness
        while True:
            try:
                await awareness.start()
            except RuntimeError:
                return  # The application has already started this Awareness.
            except asyncio.CancelledError:
                with suppress(RuntimeError):
                    await awareness.stop()  # Otherwise it could never be started again.
                raise
            except Exception:
                log.exception("awareness observer failed", extra={"fields": {"document": self._name}})
                with suppress(RuntimeError):
                    await awareness.stop()
