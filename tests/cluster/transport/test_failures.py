"""Tests that each mistake in a cluster's setup is reported with its cause, during bootstrap and afterwards."""

import asyncio
import logging
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import grpc
import pytest

from durable_streams_cluster.common import dns
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.membership.join import ClusterJoiner
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from tests.cluster.http_server.harness import ManualClock
from tests.cluster.transport.harness import UNREACHABLE, Node, started
from tests.support.certificates import CertificateAuthority
from tests.support.server_process import LOOPBACK, wait_until_async

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

N1 = NodeId("n1")
N2 = NodeId("n2")
UNKNOWN_HOST = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


@asynccontextmanager
async def serve(kind: str, certificates: TlsReloader | None) -> AsyncIterator[Address]:
    """Yield the address of a closed port, an unknown host, a gRPC port, or the node with the name ``kind``."""
    match kind:
        case "closed port":
            yield UNREACHABLE
        case "unknown host":
            with patch.object(dns, "resolve", side_effect=UNKNOWN_HOST):
                yield Address("n2.invalid", 4439)
        case "gRPC port":
            server = grpc.aio.server()
            if certificates is None:
                port = server.add_insecure_port(f"{LOOPBACK}:0")
            else:
                credentials = grpc.ssl_server_credentials([(certificates.pems.key, certificates.pems.certificate)])
                port = server.add_secure_port(f"{LOOPBACK}:0", credentials)
            await server.start()
            try:
                yield Address(LOOPBACK, port)
            finally:
                await server.stop(None)
        case name:
            handler = Mock(on_bootstrap_info=lambda _: BootstrapInfo(NodeId(name), 2))
            node = Node(name, rpc_handler=handler, certificates=certificates)
            async with started(node):
                yield node.address


async def find_bootstrap_wait_reason(address: Address, certificates: TlsReloader | None) -> str:
    rpc = PeerRpcClient(PeerLimits(), certificates)
    joiner = ClusterJoiner(stored_identity=StoredIdentity(N1, 1), persist=AsyncMock(), rpc=rpc)
    running = asyncio.create_task(joiner.run("n1:4439", {N1: "n1:4439", N2: str(address)}, ()))
    try:
        await wait_until_async(lambda: "no connection" in joiner.wait_reason)
        return joiner.wait_reason
    finally:
        running.cancel()


def logged_causes(caplog: pytest.LogCaptureFixture, address: Address, lane: str | None) -> list[str]:
    fields = [vars(record).get("fields", {}) for record in caplog.records]
    expected = (N2, str(address), lane)
    return [each["error"] for each in fields if (each.get("peer"), each.get("address"), each.get("lane")) == expected]


@pytest.mark.parametrize(
    ("local_ca", "remote_ca", "remote", "cause"),
    [
        ("none", "none", "closed port", "Connection refused"),
        ("none", "none", "unknown host", "cannot resolve the host name"),
        ("none", "none", "gRPC port", "check that this is the peer port"),
        ("ours", "ours", "gRPC port", "check that this is the peer port"),
        ("none", "none", "n7", "is (named )?n7"),
        ("ours", "theirs", "n2", "TLS handshake failed: certificate verify failed.*peer-ca"),
        ("ours", "none", "n2", "TLS handshake failed: .*may not use TLS"),
        ("none", "ours", "n2", "both nodes have the same peer TLS setup"),
    ],
)
async def test_reports_peer_address_and_cause(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, *, local_ca: str, remote_ca: str, remote: str, cause: str
) -> None:
    caplog.set_level(logging.INFO)
    certificates: dict[str, TlsReloader] = {}
    for name in ("ours", "theirs"):
        files = CertificateAuthority(tmp_path, name).files(f"{name}-node", verify_peers=True)
        certificates[name] = TlsReloader(files)

    member = Node("n1", certificates=certificates.get(local_ca))
    async with started(member), serve(remote, certificates.get(remote_ca)) as address:
        wait_reason = await find_bootstrap_wait_reason(address, certificates.get(local_ca))
        assert re.search(f"no connection to n2 at {address}: .*{cause}", wait_reason)
        assert re.search(cause, logged_causes(caplog, address, lane=None)[0])
        assert {record.levelno for record in caplog.records} == {logging.INFO}

        member.transport.set_members({N2: address})
        await member.until(lambda: bool(member.error("n2")))
        failure = member.transport.outages()[N2].failure
        assert failure.address == str(address)
        assert re.search(cause, failure.cause)
        assert failure.cause in logged_causes(caplog, address, lane="raft")


async def test_logs_each_distinct_cause_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    one = Node("n1", "n2", clock=ManualClock())
    async with started(one):
        for _ in range(2):
            await one.until(lambda: "refused" in one.error("n2"))
            with patch.object(dns, "resolve", side_effect=UNKNOWN_HOST):
                await one.until(lambda: "resolve" in one.error("n2"))
    assert logged_causes(caplog, UNREACHABLE, lane="raft") == [
        "unreachable: Connection refused",
        "unreachable: cannot resolve the host name: Name or service not known",
    ]


async def test_outage_starts_when_connection_closes() -> None:
    clock = ManualClock()
    one = Node("n1", "n2", clock=clock)
    two = Node("n2")
    async with started(one):
        clock.ms += 5000
        assert one.transport.outages()[N2].duration_ms == 5000
        async with started(two):
            one.dial(two)
            await one.until(lambda: one.is_connected(two))
            clock.ms += 5000
            assert not one.transport.outages()
        await one.until(lambda: not one.transport.is_connected(N2))
        clock.ms += 7
        await one.until(lambda: "refused" in one.error("n2"))
        assert one.transport.outages()[N2].duration_ms == 7
