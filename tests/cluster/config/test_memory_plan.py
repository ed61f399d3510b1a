"""The memory ceiling of nodes and gateways."""

from dataclasses import fields

import pytest

from durable_streams_cluster.api import watch
from durable_streams_cluster.auth import authenticator
from durable_streams_cluster.common.limits import MIB, MemoryShares, PeerLimits
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS
from durable_streams_cluster.config import memory_plan
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.memory_plan import MemoryPlan, plan_memory
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.features.state.routes import HISTORY_LIMITS, MAX_CONCURRENT_READS
from durable_streams_cluster.resources.page_memory import MAX_EXPANSION
from durable_streams_cluster.service import inherited
from durable_streams_cluster.storage import stream_reader
from tests.support.memory_shares import override_shares

SHARES_WITH_OWN_LIMIT = {"inflight_bytes", "unsent_bytes"}
"""These shares become fields of ``Limits`` when the configuration is loaded."""


def plan_node(file_text: str = "") -> MemoryPlan:
    return plan_memory(Config.load({}, {}, file_text))


@pytest.mark.parametrize("share", sorted({field.name for field in fields(MemoryShares)} - SHARES_WITH_OWN_LIMIT))
def test_ceiling_includes_every_share(share: str, monkeypatch: pytest.MonkeyPatch) -> None:
    file_text = 'shards = 2\nbucket = "s3://streams/data"\n' + f'proxy.secret = "{"s" * 32}"'
    before = plan_node(file_text).ceiling_bytes
    override_shares(monkeypatch, **{share: 10_000 * MIB})
    assert plan_node(file_text).ceiling_bytes > before + 10_000 * MIB


def test_allowances_cover_the_fixed_sizes() -> None:
    peers = PeerLimits()
    fixed_bytes = (
        stream_reader.MAX_PRODUCER_CACHE_BYTES
        + stream_reader.MAX_BLOCK_CACHE_BYTES
        + authenticator.MAX_CACHE_BYTES
        + inherited.CACHE_BYTES
        + watch.MAX_QUEUED_BYTES
        + 2 * (peers.raft_queue_bytes + peers.bulk_queue_bytes)
    )
    assert fixed_bytes < memory_plan.FIXED_CACHE_BYTES
    assert MAX_EXPANSION <= memory_plan.PAGE_EXPANSION
    assert SIZE_CLASS_LIMITS[1] <= memory_plan.SIZE_CLASS_BYTES
    assert 7 * MAX_CONCURRENT_READS * sum(HISTORY_LIMITS) <= memory_plan.STATE_VIEW_BYTES


def test_ceiling_shrinks_with_the_limits() -> None:
    small = plan_node('memory-budget = "64MiB"\nmax-append-bytes = "4MiB"\nmax-connections = 100')
    assert small.normal_bytes == (64 + 218) * MIB
    assert small.ceiling_bytes < plan_node().ceiling_bytes / 2


def test_ceiling_includes_all_workers_of_a_gateway() -> None:
    one, four = (plan_memory(GatewayConfig.load({}, {}, f'target = "n:1"\nworkers = {count}')) for count in (1, 4))
    assert four.ceiling_bytes >= 4 * one.ceiling_bytes
