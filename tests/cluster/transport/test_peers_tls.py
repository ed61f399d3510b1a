"""Tests for mutual TLS between peers: a node without a certificate from the cluster's CA is rejected."""

import asyncio
from pathlib import Path

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.peers import Kind
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from tests.cluster.transport.harness import Node, connected, run, started
from tests.support.certificates import Office


def test_payloads_arrive_in_order_small_and_large(tmp_path: Path) -> None:
    async def main() -> None:
        office = Office(tmp_path)
        one, two = (
            Node(name, other, certificates=Certificates(office.files(name, asks=True)))
            for name, other in (("n1", "n2"), ("n2", "n1"))
        )
        async with connected(one, two):
            payloads = [b"%d" % number for number in range(500)]
            for number, payload in enumerate(payloads):
                assert one.send(two, payload)
                if not number % 100:
                    assert one.send(two, payload + b"-" * 1_000_000, Kind.BULK)
                    await asyncio.sleep(0)
            await two.until(lambda: len(two.received[one.id]) == 505)
            assert [each for each in two.received[one.id] if len(each) < 10] == payloads

    run(main())


@pytest.mark.parametrize("certificate", ["other CA", "none"])
def test_who_is_not_of_this_cluster_is_not_heard(tmp_path: Path, certificate: str) -> None:
    async def main() -> None:
        office, other = Office(tmp_path), Office(tmp_path, "other")
        one = Node("n1", "n2", certificates=Certificates(office.files("n1", asks=True)))
        papers = Certificates(other.files("n2", asks=True)) if certificate != "none" else None
        two = Node("n2", "n1", certificates=papers)
        async with started(one, two):
            await one.until(lambda: len(one.pauses) > 4)
            await two.until(lambda: len(two.pauses) > 4)
            assert not one.connected
            assert not two.connected
            with pytest.raises(ConnectionError):
                await PeerRpcClient(PeerLimits(), papers).introduce(str(one.address), Said(NodeId("n2"), 2, "c1"))

    run(main())
