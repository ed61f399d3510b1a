"""The connector's unauthenticated ops port."""

import asyncio

import pytest

from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.metrics import SyncCollector, start_ops_server
from durable_streams_client.postgres.status import SyncStatus

TENANT = "ann@example.com"


@pytest.mark.loop("asyncio")
async def test_only_the_log_names_a_tenant(caplog: pytest.LogCaptureFixture) -> None:
    config = SyncConfig(dsn="host=127.0.0.1", stream="app/db", tables=[TableConfig("public.todos")])
    status = SyncStatus(phase="streaming", last_error=f"cannot append to org/{TENANT}/db")
    status.report(f"stream org/{TENANT}/db", "the stream is closed")
    status.report("snapshot of todos", f"cannot read org/{TENANT}/db")
    responses = {}
    async with await start_ops_server("127.0.0.1", 0, SyncCollector(config, status), status) as server:
        for path in ("/readyz", "/readyz?verbose", "/livez", "/metrics", "/healthz"):
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
            responses[path] = (await reader.read()).decode()
            writer.close()
    assert [path for path, response in responses.items() if TENANT in response] == []
    assert responses["/readyz"].startswith("HTTP/1.1 503 ")
    assert "\nproblems: 2;" in responses["/readyz"]
    assert TENANT in vars(caplog.records[0])["fields"]["subject"]
