"""Tests for mutual TLS between peers: a node without a certificate from the cluster's CA is rejected."""

import asyncio
from pathlib import Path

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import Node, connected, started
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


async def test_delivers_small_and_large_payloads_over_tls(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    one, two = (
        Node(name, other, certificates=TlsReloader(authority.files(name, verify_peers=True)))
        for name, other in (("n1", "n2"), ("n2", "n1"))
    )
    async with connected(one, two):
        payloads = [b"%d" % number for number in range(500)]
        for number, payload in enumerate(payloads):
            assert one.send(two, payload)
            if not number % 100:
                assert one.send(two, payload + b"-" * 1_000_000, Lane.BULK)
                await asyncio.sleep(0)
        await two.until(lambda: len(two.received[one.id]) == 505)
        assert [item for item in two.received[one.id] if len(item) < 10] == payloads


@pytest.mark.parametrize("certificate", ["other CA", "none"])
async def test_rejects_peer_without_trusted_certificate(tmp_path: Path, certificate: str) -> None:
    authority = CertificateAuthority(tmp_path)
    other = CertificateAuthority(tmp_path, "other")
    one = Node("n1", "n2", certificates=TlsReloader(authority.files("n1", verify_peers=True)))
    certificates = TlsReloader(other.files("n2", verify_peers=True)) if certificate != "none" else None
    two = Node("n2", "n1", certificates=certificates)
    async with started(one, two):
        await one.until(lambda: len(one.backoffs) > 4)
        await two.until(lambda: len(two.backoffs) > 4)
        assert not one.connected
        assert not two.connected
        with pytest.raises(ConnectionError):
            await PeerRpcClient(PeerLimits(), certificates).exchange_bootstrap_info(
                str(one.address), BootstrapInfo(NodeId("n2"), 2, "c1")
            )
