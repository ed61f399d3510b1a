"""Tests of the retry policy of each transport for unary requests."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import httpx
import pytest
from grpc.aio import AioRpcError, Metadata

from durable_streams_client import Client
from durable_streams_client import errors as e
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.http.transport import PROBE_SEQ, HttpTransport
from durable_streams_client.types import SubscriptionLeaseRef, SubscriptionSpec
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1 import subscriptions_pb2
from tests.client.fake_transport import make_client
from tests.support.httpx_bridge import HttpxClient
from tests.support.virtual_time_node import simulate

Call = Callable[[Client], Awaitable[object]]
LEASE = SubscriptionLeaseRef("sub", "wake", 1, "token")
SPEC = SubscriptionSpec("pull-wake", "a/*", wake_stream="wakes")

STREAM_WRITES: dict[str, Call] = {
    "create": lambda client: client.stream("s").create(),
    "fork": lambda client: client.stream("s").fork("t"),
    "append": lambda client: client.stream("s", content_type="a/b").append("x", stream_seq="1"),
    "close": lambda client: client.stream("s").close(),
    "conditional append": lambda client: client.stream("s", content_type="a/b").append("x", if_match="1"),
    "conditional close": lambda client: client.stream("s", content_type="a/b").append("", if_match="1", close=True),
    "delete": lambda client: client.stream("s").delete(),
}
SUBSCRIPTION_WRITES: dict[str, Call] = {
    "subscribe": lambda client: client.session.transport.subscriptions.create("sub", SPEC, 30),
    "unsubscribe": lambda client: client.session.transport.subscriptions.delete("sub", 30),
    "link": lambda client: client.session.transport.subscriptions.link("sub", ["s"], 30),
    "unlink": lambda client: client.session.transport.subscriptions.unlink("sub", ["s"], 30),
}
LEASE_WRITES: dict[str, Call] = {
    "claim": lambda client: client.session.transport.subscriptions.claim("sub", "worker", "key", 30),
    "ack": lambda client: client.session.transport.subscriptions.ack(LEASE, {}, 30, done=True),
    "release": lambda client: client.session.transport.subscriptions.release(LEASE, 30),
}
WRITES = STREAM_WRITES | SUBSCRIPTION_WRITES | LEASE_WRITES


def error_response(status: int, code: str, **headers: str) -> httpx.Response:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return httpx.Response(status, json={"error": {"code": code, "message": code}}, headers=named)


def run_over_http(call: Call, *responses: httpx.Response | Exception) -> tuple[object, list[httpx.Request]]:
    """Return the result or exception of a call, and the requests that it sent."""
    requests: list[httpx.Request] = []

    async def server(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        response = responses[len(requests) - 1]
        if isinstance(response, Exception):
            raise response
        return response

    async def main() -> object:
        http_client = httpx.AsyncClient(transport=httpx.MockTransport(server))
        async with make_client(HttpTransport("http://x", client=HttpxClient(http_client))) as client:
            return (await asyncio.gather(call(client), return_exceptions=True))[0]

    return simulate(main), requests


class FakeChannel:
    """A channel whose unary calls have scripted results. With None, a call never ends."""

    def __init__(self, *results: object) -> None:
        self._results = results
        self.targets: list[str] = []

    def to(self, target: str) -> FakeChannel:
        self.targets.append(target)
        return self

    def unary_unary(self, *_: object, **__: object) -> Any:
        async def call(*_: object, **__: object) -> object:
            result = self._results[len(self.targets) - 1]
            if result is None:
                await asyncio.Event().wait()
            if isinstance(result, Exception):
                raise result
            return result

        return call


def run_over_grpc(call: Call, *results: object) -> tuple[object, list[str]]:
    """Return the result or exception of a call, and the targets of its attempts. The first target turns stale."""
    channel = FakeChannel(*results)

    async def main() -> object:
        transport = GrpcTransport(["a:1", "b:1"])
        loop = asyncio.get_running_loop()
        transport.subscriptions._channel = channel.to  # type: ignore[assignment]
        loop.call_later(5, lambda: transport._table.default.set_stale(channel.targets[:1], loop.time()))
        async with make_client(transport) as client:
            return (await asyncio.gather(call(client), return_exceptions=True))[0]

    return simulate(main), channel.targets


def unavailable(details: str) -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), details)


@pytest.mark.parametrize("name", STREAM_WRITES | SUBSCRIPTION_WRITES)
@pytest.mark.parametrize(
    "failure",
    [httpx.ReadError("reset"), httpx.Response(502), error_response(409, "outcome_unknown")],
    ids=["reset", "proxy error", "outcome_unknown"],
)
def test_http_write_is_not_resent_after_ambiguous_failure(name: str, failure: httpx.Response | Exception) -> None:
    result, requests = run_over_http(WRITES[name], failure)
    assert (type(result), len(requests)) == (e.OutcomeUnknownError, 1)


@pytest.mark.parametrize("name", LEASE_WRITES)
def test_http_lease_request_is_resent_with_its_key_and_a_rejection_is_unknown(name: str) -> None:
    failures = [httpx.Response(502), error_response(504, "outcome_unknown"), error_response(409, "FENCED")]
    result, requests = run_over_http(WRITES[name], httpx.ReadError("reset"), *failures)
    assert (type(result), len(requests)) == (e.OutcomeUnknownError, 4)
    (body,) = {request.content for request in requests}
    assert b'"idempotency_key"' in body


@pytest.mark.parametrize("name", WRITES)
def test_http_write_is_resent_while_it_had_no_effect(name: str) -> None:
    timeouts = [error_response(408, code) for code in ("request_timeout", "body_timeout")]
    failures = [httpx.ConnectError("refused"), error_response(503, "unavailable"), *timeouts]
    result, _ = run_over_http(WRITES[name], *failures, error_response(401, "unauthenticated"))  # type: ignore[arg-type]
    assert isinstance(result, e.AuthenticationError)


async def produce(client: Client, records: str = "a") -> None:
    async with client.stream("s", content_type="a/b").producer() as producer:
        for record in records:
            await (await producer.append(record))


@pytest.mark.parametrize(("expected_seq", "outcome"), [("1", type(None)), ("0", e.OutcomeUnknownError)])
def test_http_producer_looks_for_first_batch_instead_of_resending_it(expected_seq: str, outcome: type) -> None:
    gap = error_response(409, "sequence_gap", producer_expected_seq=expected_seq)
    result, requests = run_over_http(produce, httpx.ReadError("reset"), gap)
    assert type(result) is outcome
    assert [int(request.headers["producer-seq"]) for request in requests] == [0, PROBE_SEQ]


@pytest.mark.parametrize("code", ["stream_closed", "sequence_gap"])
def test_http_rejection_of_resent_batch_is_unknown(code: str) -> None:
    stored = httpx.Response(200, headers={"stream-next-offset": "1"})
    result, requests = run_over_http(
        lambda client: produce(client, "ab"), stored, httpx.ReadError("reset"), error_response(409, code)
    )
    assert (type(result), len(requests)) == (e.OutcomeUnknownError, 3)


@pytest.mark.parametrize("name", SUBSCRIPTION_WRITES)
@pytest.mark.parametrize("failure", [unavailable("Socket closed"), None], ids=["reset", "stale node"])
def test_grpc_write_is_resent_only_if_it_was_not_sent(name: str, failure: AioRpcError | None) -> None:
    result, targets = run_over_grpc(WRITES[name], failure)
    assert (type(result), len(targets)) == (e.OutcomeUnknownError, 1)
    result, targets = run_over_grpc(WRITES[name], unavailable("failed to connect to all addresses"), unavailable(""))
    assert (type(result), len(set(targets))) == (e.OutcomeUnknownError, 2)


@pytest.mark.parametrize("name", LEASE_WRITES)
def test_grpc_rejection_of_resent_lease_request_is_unknown(name: str) -> None:
    """Regression: the retry of a final ack that had succeeded was fenced by the next wake, and reported as lost."""
    trailers = Metadata(("ds-error-bin", pb.Error(code=pb.Error.SUBSCRIPTION, message="fenced").SerializeToString()))
    fenced = AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, Metadata(), trailers, "fenced")
    result, targets = run_over_grpc(WRITES[name], unavailable("Socket closed"), fenced)
    assert (type(result), len(targets)) == (e.OutcomeUnknownError, 2)


def test_grpc_read_leaves_stale_node() -> None:
    result, targets = run_over_grpc(Client.subscriptions, None, subscriptions_pb2.ListSubscriptionsResponse())
    assert (result, len(set(targets))) == ([], 2)
