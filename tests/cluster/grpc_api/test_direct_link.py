"""The move of a gateway's link from its ``Link`` call to a direct connection, over real sockets."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from durable_streams_client import tokens
from durable_streams_client.transport.tls import Tls
from durable_streams_cluster.auth import revocation
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.gateway import dialer as dialer_module
from durable_streams_cluster.gateway.dialer import GrpcLinkDialer
from durable_streams_cluster.grpc_api import direct_link
from durable_streams_cluster.grpc_api.direct_link import DirectLinkListener, dial_direct
from durable_streams_cluster.grpc_api.link import DIALED_PORT_KEY, DIRECT_TICKET_KEY, SHARD_KEY, GrpcChannel
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.routing import link_server
from durable_streams_cluster.routing.channel import Channel
from durable_streams_cluster.routing.client_link import ClientLink
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1.streams_pb2 import LinkFrames
from tests.cluster.auth.factories import SIGNING_KEY, async_test
from tests.cluster.grpc_api.harness import GrpcNode, grpc_node
from tests.cluster.grpc_api.test_auth import make_authenticator
from tests.cluster.grpc_api.test_link import GATEWAY_SCOPES, IgnoringObserver, dialer_for
from tests.cluster.http_server.harness import wait_until
from tests.support.certificates import CertificateAuthority
from tests.support.virtual_time_node import append, content, create

LOOPBACK = "127.0.0.1"


def new_listener(certificates: TlsReloader | None = None, port: int = 0) -> DirectLinkListener:
    return DirectLinkListener(Address(LOOPBACK, port), LOOPBACK, certificates)


@asynccontextmanager
async def open_listener(certificates: TlsReloader | None = None) -> AsyncIterator[DirectLinkListener]:
    listener = new_listener(certificates)
    try:
        yield listener
    finally:
        await listener.aclose()


async def append_until(node: GrpcNode, dialer: GrpcLinkDialer, is_done: Callable[[], bool]) -> None:
    """Append until ``is_done`` and once more, and verify that everything was stored in order."""
    client = ShardClient(0, lambda: [node.target], partial(dialer, 0), Limits(), Metrics())
    await client.create(create("s"))
    sent, was_done = b"", False
    async with asyncio.timeout(30):
        while not was_done:
            was_done = is_done()
            bodies = [b"%d." % (len(sent) + number) for number in range(10)] + [b"x" * 40 * KIB] * was_done
            for write in [client.append(append("s", body)) for body in bodies]:
                assert isinstance(await write, Appended)
            sent += b"".join(bodies)
    await client.aclose()
    assert await content(node.world, "s") == sent


def direct_link_count(dialer: GrpcLinkDialer) -> int:
    (metric,) = dialer.collect_metrics()
    return sum(int(sample.value) for sample in metric.samples if sample.labels == {"carrier": "direct"})


class Recorder:
    """A receiver that keeps what it gets."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.close_reason: str | None = None

    def on_frame(self, frame: bytes) -> None:
        self.frames.append(frame)

    def on_closed(self, reason: str) -> None:
        self.close_reason = reason


@pytest.mark.parametrize("has_tls", [False, True])
@async_test
async def test_link_moves_under_load_without_failing_or_reordering_a_write(tmp_path: Path, has_tls: bool) -> None:
    certificates = tls = None
    if has_tls:
        authority = CertificateAuthority(tmp_path)
        certificates, own = TlsReloader(authority.files("node", verify_peers=True)), authority.files("gateway")
        tls = Tls(str(authority.ca), own.certificate, own.key)
    async with (
        grpc_node(certificates=certificates, direct_links=new_listener(certificates)) as node,
        dialer_for(node, tls=tls) as dialer,
    ):
        await append_until(node, dialer, lambda: direct_link_count(dialer) == 1)


@async_test
async def test_direct_frames_wait_for_the_earlier_frames_of_the_call() -> None:
    async with open_listener() as listener, listener.offer() as offer:
        assert offer is not None
        to_node, to_gateway = asyncio.Queue[LinkFrames](), asyncio.Queue[LinkFrames]()
        delayed = asyncio.Queue[LinkFrames]()
        gateway, node = GrpcChannel(to_gateway.get, delayed.put), GrpcChannel(to_node.get, to_gateway.put, offer)
        at_gateway, at_node = Recorder(), Recorder()
        gateway.start(at_gateway)
        node.start(at_node)
        running = asyncio.gather(gateway.run(), node.run())
        gateway.send(b"1")
        gateway.move_to(await dial_direct(offer.address, offer.ticket, None))
        gateway.send(b"2")
        node.send(b"a")
        await wait_until(lambda: bool(offer.channel._early_frames))  # type: ignore[union-attr]
        assert at_node.frames == []
        while not delayed.empty():
            to_node.put_nowait(delayed.get_nowait())
        await wait_until(lambda: len(at_node.frames) == 2)
        node.send(b"b")
        node.close()
        await running
        assert (at_node.frames, at_gateway.frames) == ([b"1", b"2"], [b"a", b"b"])


@async_test
async def test_channel_that_closes_during_the_move_sends_its_last_frames() -> None:
    incoming, sent = asyncio.Queue[LinkFrames](), list[bytes]()

    async def write(frames: LinkFrames) -> None:
        for _ in range(20):  # Let the receiving task run first.
            await asyncio.sleep(0)
        sent.extend(frames.payload)

    node = GrpcChannel(incoming.get, write)
    node.start(Recorder())
    node.send(b"result")
    node.close()
    incoming.put_nowait(LinkFrames(payload=[b""]))
    await node.run()
    assert sent == [b"result"]


@async_test
async def test_link_stays_on_its_call_if_the_port_is_unreachable(caplog: pytest.LogCaptureFixture) -> None:
    async def refuse(*_: object) -> Channel:
        raise ConnectionRefusedError("connection refused")

    with (
        patch.object(dialer_module, "dial_direct", refuse),
        patch.object(dialer_module, "DIRECT_RETRY_DELAYS_S", (0, 0)),
    ):
        async with grpc_node(direct_links=new_listener()) as node, dialer_for(node) as dialer:
            await append_until(node, dialer, lambda: "failed to open a direct link" in caplog.text)


@async_test
async def test_link_stays_on_its_call_if_the_port_is_in_use(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server((LOOPBACK, 0)) as other:
        async with (
            grpc_node(direct_links=new_listener(port=other.getsockname()[1])) as node,
            dialer_for(node) as dialer,
        ):
            await append_until(node, dialer, lambda: "cannot offer a direct link" in caplog.text)


@pytest.mark.parametrize("is_tunneled", [False, True])
@async_test
async def test_makes_no_offer_to_a_gateway_that_dialed_another_port(is_tunneled: bool) -> None:
    async with grpc_node(direct_links=new_listener()) as node:
        port = "1" if is_tunneled else node.target.rpartition(":")[2]
        call = node.stub.Link(metadata=((SHARD_KEY, "0"), (DIALED_PORT_KEY, port)))
        assert (DIRECT_TICKET_KEY in dict(await call.initial_metadata())) != is_tunneled
        call.cancel()


@async_test
async def test_revocation_closes_the_direct_connection() -> None:
    authenticator, token = make_authenticator(), tokens.mint(SIGNING_KEY, allow=GATEWAY_SCOPES)
    async with (
        grpc_node(authenticator=authenticator, direct_links=new_listener()) as node,
        dialer_for(node, token) as dialer,
    ):
        link = ClientLink(await dialer(0, node.target), node.target, 0, "shard 0", IgnoringObserver())
        await link.start()
        await wait_until(lambda: direct_link_count(dialer) == 1)
        with patch.object(revocation, "GRACE_PERIOD_S", 0.1), patch.object(link_server, "DRAIN_TIMEOUT_S", 600):
            authenticator.set_policy(parse(f'[signing]\nkeys = ["{32 * "z"}"]'))
            await wait_until(lambda: link.close_reason is not None)


@async_test
async def test_ticket_is_valid_once_and_only_during_its_call() -> None:
    async with open_listener() as listener:
        async with listener.offer() as ended:
            assert ended is not None
        async with listener.offer() as offer:
            assert offer is not None
            channel = await dial_direct(offer.address, offer.ticket, None)
            for ticket in (offer.ticket, ended.ticket, ""):
                with pytest.raises(ConnectionError, match="unknown ticket"):
                    await dial_direct(offer.address, ticket, None)
        channel.start(receiver := Recorder())
        await wait_until(lambda: receiver.close_reason is not None)


@async_test
async def test_does_not_send_the_ticket_to_an_untrusted_listener(tmp_path: Path) -> None:
    certificates = TlsReloader(CertificateAuthority(tmp_path, "other").files("node"))
    tls = Tls(str(CertificateAuthority(tmp_path).ca))
    async with open_listener(certificates) as listener, listener.offer() as offer:
        assert offer is not None
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            await dial_direct(offer.address, offer.ticket, tls.for_http())
        assert offer.channel is None


@async_test
async def test_connections_without_a_ticket_do_not_exclude_a_gateway() -> None:
    with patch.object(direct_link, "MAX_UNAUTHENTICATED", 1):
        async with open_listener() as listener, listener.offer() as offer:
            assert offer is not None
            reader, writer = await asyncio.open_connection(LOOPBACK, offer.address.port)
            (await dial_direct(offer.address, offer.ticket, None)).close()
            with suppress(ConnectionResetError):
                assert await reader.read() == b"", "the connection lasted until a keepalive instead of being evicted"
            writer.close()
