"""An in-process node for tests in virtual time, with a client whose appends a test can delay or fail."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Any

from durable_streams_client import Client
from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import JSON
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.base import Transport
from durable_streams_client.types import AppendRequest, AppendResult
from durable_streams_cluster.common.limits import Limits
from tests.client.fake_transport import make_client
from tests.support.virtual_time_node import start_node

Send = Callable[[], Awaitable[AppendResult]]
Fault = Callable[[Send], Awaitable[AppendResult]]
"""A replacement for one append. Its argument sends the request to the node."""

CONTROL_PATH = "db/-/sync"


async def lose_response(send: Send) -> AppendResult:
    await send()
    raise OutcomeUnknownError("the response was lost")


async def lose_request(_send: Send) -> AppendResult:
    raise OutcomeUnknownError("the request was lost")


def reject(error: DurableStreamError) -> Fault:
    async def fail(_send: Send) -> AppendResult:
        raise error

    return fail


def delay_until(event: asyncio.Event) -> Fault:
    async def wait(send: Send) -> AppendResult:
        await event.wait()
        return await send()

    return wait


class FaultyTransport:
    """A transport that applies the next fault of a path to each append, and forwards all other requests."""

    def __init__(self, transport: Transport, faults: defaultdict[str, deque[Fault]]) -> None:
        self._transport = transport
        self._faults = faults

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin_append(self, request: AppendRequest, timeout_s: float) -> Awaitable[AppendResult]:
        def send() -> Awaitable[AppendResult]:
            return self._transport.begin_append(request, timeout_s)

        faults = self._faults[request.path]
        return faults.popleft()(send) if faults else send()


class Cluster:
    """A node. ``client`` is subject to ``faults``, and the streams that ``stream`` returns are not."""

    def __init__(self, direct: Client) -> None:
        self._direct = direct
        self.faults: defaultdict[str, deque[Fault]] = defaultdict(deque)
        self.client = make_client(FaultyTransport(direct.session.transport, self.faults))

    @classmethod
    async def start(cls, limits: Limits | None = None) -> Cluster:
        return cls(Client((await start_node(limits=limits)).app))

    def stream(self, path: str) -> Stream:
        return self._direct.stream(path, content_type=JSON)

    async def load_control(self) -> ControlStream:
        """Return the stored state of the control stream, as a connector that starts now reads it."""
        control = ControlStream(self.client.stream(CONTROL_PATH, content_type=JSON))
        await control.load()
        return control

    async def claim_control(self) -> ControlStream:
        control = await self.load_control()
        await control.claim(1)
        return control
