"""The difference between a missing stream and a reverse proxy's own 404, against a real node in virtual time."""

import math
import os
from collections.abc import Awaitable, Callable

import httpx
import pytest

from durable_streams_client import BadRequestError, OutcomeUnknownError, Stream, StreamNotFoundError, UnavailableError
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.transport.session import Session
from tests.client.fake_transport import MisroutingProxy, make_client
from tests.support.httpx_bridge import HttpxClient, create_asgi_client
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual", timeout_s=3600)

Call = Callable[[Stream], Awaitable[object]]


async def consume_page(stream: Stream) -> object:
    async with stream.consume(retry_timeout_s=30) as consumer:
        return await anext(aiter(consumer))


READS: dict[str, Call] = {
    "head": lambda stream: stream.head(),
    "read": lambda stream: stream.read(),
    "consume": consume_page,
}
WRITES: dict[str, Call] = {
    "append": lambda stream: stream.append(b"b"),
    "replace_metadata": lambda stream: stream.replace_metadata({"title": "b"}),
    "delete": lambda stream: stream.delete(),
}
CALLS = READS | WRITES
for_each_read = pytest.mark.parametrize("call", READS.values(), ids=READS)
for_each_write = pytest.mark.parametrize("call", WRITES.values(), ids=WRITES)
for_each_call = pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)


@for_each_read
async def test_read_retries_404_from_proxy(call: Call) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        await stream.append(b"a")
        proxy.misroute(2)
        await call(stream)
        assert proxy.has_misrouted


@for_each_write
async def test_write_has_unknown_outcome_after_404_from_proxy(call: Call) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        proxy.misroute(1)
        with pytest.raises(OutcomeUnknownError, match="this 404 is not from the cluster"):
            await call(stream)


async def test_stores_write_once_if_proxy_replaces_its_response_with_404() -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        proxy.misroute(1, is_forwarded=True)
        with pytest.raises(OutcomeUnknownError):
            await stream.append(b"a")
        async with stream.producer() as producer:
            for body in (b"b", b"c"):
                proxy.misroute(1, is_forwarded=True)
                await producer.append(body)
                await producer.flush()
        assert b"".join((await stream.read()).bodies) == b"abc"


@for_each_read
async def test_read_names_proxy_if_its_404_persists(call: Call) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        proxy.misroute(math.inf)
        with pytest.raises(UnavailableError, match="this 404 is not from the cluster"):
            await call(stream)


@for_each_call
async def test_reports_missing_stream(call: Call) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        for _ in range(2):  # The first response pins the deployment.
            with pytest.raises(StreamNotFoundError):
                await call(client.stream("s", content_type="text/plain"))


@for_each_call
async def test_accepts_404_without_code_from_other_implementation(call: Call) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    proxy.misroute(math.inf)
    async with make_client(proxy.create_transport()) as client:
        with pytest.raises(StreamNotFoundError):
            await call(client.stream("s", content_type="text/plain"))


async def test_forked_child_still_expects_own_server(monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    proxy.misroute(math.inf)
    session = Session(proxy.create_transport, 30)
    session.expect_own_server()
    child_pid = os.getpid() + 1
    monkeypatch.setattr(os, "getpid", lambda: child_pid)
    child = session.for_this_process()
    with pytest.raises(UnavailableError, match="this 404 is not from the cluster"):
        await child.transport.head("s", 30)
    await child.aclose()
    await session.aclose()


@pytest.mark.parametrize("path", ["s", "missing"])
async def test_head_refuses_other_deployment(path: str) -> None:
    async def report_other_deployment(response: httpx.Response) -> None:
        response.headers["stream-deployment"] = "other"

    http_client = create_asgi_client((await start_node()).app)
    async with make_client(HttpTransport("http://node", client=HttpxClient(http_client))) as client:
        await client.stream("s").create()
        http_client.event_hooks["response"] = [report_other_deployment]
        with pytest.raises(BadRequestError, match="this server belongs to deployment other"):
            await client.stream(path).head()
