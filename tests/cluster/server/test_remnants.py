"""After a tenant has deleted what it stored with each feature, no live key or value has its name or its data."""

from pathlib import Path

import pytest

from durable_streams_cluster.storage.kv import ColumnFamily
from tests.cluster.server import test_access_table as table
from tests.cluster.server.access_harness import OK, running_deployment

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]


async def test_features_leave_no_markers_in_live_keys(tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:

        def find(marker: bytes) -> list[bytes]:
            pairs = deployment.store.scan(ColumnFamily.DATA, b"", b"\xff")
            return [key + value for key, value in pairs if marker in key + value]

        tenant = deployment.new_tenant("gateway", "marker-tenant")
        tenant.payload = b"marker-data"
        settings = {"stream-ttl": "600", "stream-metadata": '{"marker-metadata":1}'}
        producer = {"producer-id": "marker-producer", "producer-epoch": "0", "producer-seq": "0"}
        assert {
            await tenant.http(f"PUT {table.STREAM}", settings),
            await tenant.http(f"POST {table.STREAM}", producer, content=tenant.payload),
            await tenant.http(f"PUT {table.STREAM}-fork", table.fork_headers(tenant)),
            await table.leased(tenant),
            await table.failing(tenant),
            await table.awareness(tenant),
            await tenant.http(f"PUT {table.DOCUMENT}?awareness=marker-room"),
            await tenant.proxy("POST /v1/proxy", {**tenant.upstream_headers, "durable-request": "marker-request"}),
            await tenant.http("POST /v1/stream/__ds/revoke-tokens", json={"subject": "marker-subject"}),
        } == {OK}
        assert all(find(b"marker-" + kind) for kind in (b"tenant", b"data", b"metadata", b"producer", b"room"))

        recording = tenant.response_url.partition("?")[0]
        for url in (table.STREAM, f"{table.STREAM}-fork", table.DOCUMENT, recording):
            assert await tenant.http(f"DELETE {url}") == OK
        assert find(b"marker-data") == []
        assert find(tenant.stream.encode()), "the subscription and its wake stream still name the stream"
        for url in (table.SUBSCRIPTION, "/v1/stream/{t}/json"):
            assert await tenant.http(f"DELETE {url}") == OK

        # The claim on the request's name belongs to the tenant until it expires.
        usage_row, claim = find(b"marker-")
        assert usage_row.startswith(b"A")
        assert b"__ds/proxy/names/" in claim
        assert find(b"marker-request") == []
