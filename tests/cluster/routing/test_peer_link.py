"""Tests of links on the peer port, over real sockets: the handshake, TLS and the order of frames."""

import asyncio
from pathlib import Path

import pytest

from durable_streams_cluster.common.limits import PEER_CONNECTIONS, PeerLimits
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Channel
from durable_streams_cluster.routing.peer_link import PeerLinkAcceptor, PeerLinkDialer
from tests.cluster.transport.harness import Node, started
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


class Echo:
    """A receiver that greets, and then returns every frame."""

    def __init__(self, channel: Channel, _deployment_id: str) -> None:
        self.on_frame = channel.send
        channel.send(b"greeting")
        channel.start(self)  # type: ignore[arg-type]

    def on_closed(self, reason: str) -> None:
        pass


class Recorder:
    """A receiver that queues the frames, and then the reason for the end."""

    def __init__(self, channel: Channel) -> None:
        self.received: asyncio.Queue[bytes | str] = asyncio.Queue()
        channel.start(self)

    def on_frame(self, frame: bytes) -> None:
        self.received.put_nowait(frame)

    def on_closed(self, reason: str) -> None:
        self.received.put_nowait(reason)


def echo_node(certificates: TlsReloader | None = None) -> Node:
    """Return a node of shard 2 of the deployment ``d1``."""
    node = Node("n1", certificates=certificates)
    node.transport.accept_links(PeerLinkAcceptor(2, lambda: "d1", Echo))
    return node


@pytest.mark.parametrize("has_tls", [False, True])
async def test_delivers_frames_in_order_until_the_listener_stops(tmp_path: Path, has_tls: bool) -> None:
    files = CertificateAuthority(tmp_path).files("n1", verify_peers=True)
    certificates = TlsReloader(files) if has_tls else None
    node = echo_node(certificates)
    frames = [b"small", bytes(MAX_FRAME_BYTES), b"last"]
    async with started(node):
        channel = await PeerLinkDialer(2, lambda: "", PeerLimits(), certificates)(str(node.address))
        recorder = Recorder(channel)
        for frame in frames:
            channel.send(frame)
        assert [await recorder.received.get() for _ in range(4)] == [b"greeting", *frames]
    assert isinstance(await recorder.received.get(), str)


@pytest.mark.parametrize(
    ("shard", "deployment_id", "problem"), [(1, "d1", "serves shard 2"), (2, "d2", "belongs to deployment d1")]
)
async def test_rejects_other_shard_or_deployment(shard: int, deployment_id: str, problem: str) -> None:
    async with started(node := echo_node()):
        with pytest.raises(ConnectionError, match=problem):
            await PeerLinkDialer(shard, lambda: deployment_id, PeerLimits(), None)(str(node.address))


@pytest.mark.parametrize("deployment_id", ["", "d1"])
async def test_reports_the_deployment_id_of_the_dialer(deployment_id: str) -> None:
    node = Node("n1")
    presented = list[str]()
    node.transport.accept_links(PeerLinkAcceptor(2, lambda: "d1", lambda _, remote_id: presented.append(remote_id)))
    async with started(node):
        (await PeerLinkDialer(2, lambda: deployment_id, PeerLimits(), None)(str(node.address))).close()
    assert presented == [deployment_id]


async def test_node_with_one_shard_rejects_links() -> None:
    async with started(node := Node("n1")):
        with pytest.raises(ConnectionError, match="has one shard"):
            await PeerLinkDialer(0, lambda: "", PeerLimits(), None)(str(node.address))


async def test_rejects_dialer_without_certificate(tmp_path: Path) -> None:
    node = echo_node(TlsReloader(CertificateAuthority(tmp_path).files("n1", verify_peers=True)))
    async with started(node):
        with pytest.raises(ConnectionError):
            await PeerLinkDialer(2, lambda: "d1", PeerLimits(), None)(str(node.address))


async def test_links_do_not_count_against_the_limit_of_peer_connections() -> None:
    async with started(node := echo_node()):
        dial = PeerLinkDialer(2, lambda: "d1", PeerLimits(), None)
        channels = [await dial(str(node.address)) for _ in range(PEER_CONNECTIONS + 2)]
        for channel in channels:
            assert await Recorder(channel).received.get() == b"greeting"
            channel.close()
