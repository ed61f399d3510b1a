"""Who else is at a document, and what they say of themselves: names, colours, cursors."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from pycrdt import Awareness

from durable_streams_client._internal import lib0 as frames
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, AppendRequest, Token

GATHER_S = 0.02
"""What changes within this time is said once."""
AGAIN_S = 1.0
LIMIT_S = 5.0
LEAVE_S = 1.0
"""For so long it is tried to say that one leaves; else he is forgotten after half a minute."""

log = logging.getLogger(__name__)


class Presence:
    """Of one who is there. What is lost is said again: ``Awareness`` renews what it says every fifteen seconds."""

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
        self._some = asyncio.Event()

    async def run(self) -> None:
        """Say who this is, and hear of the others, until cancelled; then say that this one leaves."""
        watching = self._awareness.observe(self._changed)
        # Nobody takes what is said for the first time of all.
        self._guard(lambda: self._awareness.set_local_state(self._awareness.get_local_state()))
        try:
            async with asyncio.TaskGroup() as tasks:
                for each in (self._say(), self._listen(), self._renew()):
                    tasks.create_task(each)
        finally:
            self._awareness.unobserve(watching)
            await self._leave()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._transport.aclose()

    async def _leave(self) -> None:
        """Afterwards nobody is known to be there, and this one says the same of itself when it comes back."""
        awareness, state = self._awareness, self._awareness.get_local_state()
        self._guard(lambda: awareness.set_local_state(None))
        try:
            async with asyncio.timeout(LEAVE_S):
                await self._tell()
        except (DurableStreamError, TimeoutError) as error:
            log.info("nobody was told who leaves %s: %s", self._name, error)
        self._guard(lambda: awareness.set_local_state(state))
        others = [each for each in awareness.states if each != awareness.client_id]
        self._guard(lambda: awareness.remove_awareness_states(others, "left"))

    def _guard(self, change: Callable[[], object]) -> None:
        """Whatever others say, and whoever is told of it, it ends nobody's presence."""
        try:
            change()
        except Exception:
            log.exception("somebody who was told who is at %s failed", self._name)

    def _changed(self, topic: str, event: tuple[dict[str, Any], Any]) -> None:
        if topic == "update" and (event[1] == "local" or event[0]["added"]):  # Who just came has not heard of this one.
            self._some.set()

    async def _say(self) -> None:
        while True:
            await self._some.wait()
            await asyncio.sleep(GATHER_S)
            self._some.clear()
            try:
                await self._tell()
            except DurableStreamError as error:
                log.info("nobody was told who is at %s: %s", self._name, error)
                self._some.set()
                await asyncio.sleep(AGAIN_S)
            except Exception:
                log.exception("what is said at %s cannot be sent", self._name)

    async def _tell(self) -> None:
        said = frames.frame(self._awareness.encode_awareness_update([self._awareness.client_id]))
        await self._transport.begin_append(AppendRequest(self._name, said, "application/octet-stream"), LIMIT_S)

    async def _listen(self) -> None:
        while True:
            try:
                async for page in self._transport.follow(self._name, START, 0):
                    with suppress(ValueError):  # Anybody may say what is no presence. The others say theirs again soon.
                        for each in frames.split(page.data):
                            self._guard(partial(self._awareness.apply_awareness_update, each, "remote"))
            except DurableStreamError as error:
                log.info("nobody is heard at %s: %s", self._name, error)
            await asyncio.sleep(AGAIN_S)

    async def _renew(self) -> None:
        awareness = self._awareness
        while True:
            try:
                await awareness.start()
            except RuntimeError:
                return  # Whoever uses this one has started it.
            except asyncio.CancelledError:
                with suppress(RuntimeError):
                    await awareness.stop()  # Else it can never be started again.
                raise
            except Exception:
                log.exception("somebody who was told who is at %s failed", self._name)
                with suppress(RuntimeError):
                    await awareness.stop()
