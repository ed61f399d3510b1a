"""Connectors in the test's process, with a real PostgreSQL: which may be a standby, and what they warn about."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from durable_streams_client import Client
from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres import PostgresConnector, SyncConfig, TableConfig, source, verify
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import JSON
from durable_streams_client.postgres.status import Phase
from tests.cluster.grpc_api.harness import grpc_node
from tests.support.postgres import Database
from tests.support.server_process import READY_TIMEOUT_S

pytestmark = pytest.mark.integration


@contextlib.asynccontextmanager
async def running_connector(client: Client, config: SyncConfig, *phases: Phase) -> AsyncIterator[None]:
    """Start a connector, and wait until it reaches one of the phases. Raise its error if it fails before that."""
    connector = PostgresConnector(client, config)
    task = asyncio.create_task(connector.run())
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            while connector.status.phase not in phases:
                await asyncio.wait([task], timeout=0.01)
                if task.done():
                    task.result()
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def assert_refused(client: Client, config: SyncConfig) -> None:
    with pytest.raises(PostgresSyncError, match=r"writes to another cluster.*`slot`"):
        async with running_connector(client, config, "standby"):
            pass


async def test_refuses_another_cluster_only_while_a_connector_is_active(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "_POLLS_TO_NOTICE_RESTORE", 0)
    database.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    config = SyncConfig(dsn=database.dsn, stream="db", tables=[TableConfig("t")])
    async with (
        grpc_node() as node,
        grpc_node() as other_node,
        Client(node.target) as client,
        Client(f"localhost:{node.target.rpartition(':')[2]}") as client_with_other_address,
        Client(other_node.target) as other_client,
    ):
        async with running_connector(client, config, "streaming"):
            async with running_connector(client_with_other_address, config, "standby"):
                await assert_refused(other_client, config)

            # The other cluster was restored from a backup that was taken during this session.
            control = ControlStream(client.stream(config.control_path, content_type=JSON))
            await control.load()
            assert control.checkpoint is not None
            other_control = ControlStream(other_client.stream(config.control_path, content_type=JSON))
            other_control.set_checkpoint(replace(control.checkpoint, lsn=1))
            await other_control.claim(control.epoch)
            await assert_refused(other_client, config)

            # The other cluster has synced another database, which has a longer WAL.
            other_control.set_checkpoint(replace(control.checkpoint, source="other", lsn=2**50))
            await other_control.claim(control.epoch + 1)
            await assert_refused(other_client, config)

        async with running_connector(other_client, config, "streaming"):
            assert await verify(other_client, config) == []
            await assert_refused(client, config)


async def test_accepts_standby_that_notices_data_loss_before_the_active_connector(database: Database) -> None:
    database.execute("CREATE TABLE t (id int PRIMARY KEY)")
    config = SyncConfig(dsn=database.dsn, stream="db", tables=[TableConfig("t")])
    async with grpc_node() as node, Client(node.target) as client, running_connector(client, config, "streaming"):
        await client.stream(config.control_path).delete()
        async with running_connector(client, config, "standby", "streaming"):
            pass


async def test_warns_about_unsynced_inheritance_children(database: Database, caplog: pytest.LogCaptureFixture) -> None:
    database.execute("""
        CREATE TABLE parent (id int PRIMARY KEY);
        CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent);
        CREATE TABLE grandchild () INHERITS (child);
        CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE part PARTITION OF parts DEFAULT;
    """)
    tables = [TableConfig("parent"), TableConfig("child"), TableConfig("parts")]
    config = SyncConfig(dsn=database.dsn, stream="db", tables=tables)

    def assert_one_warning() -> None:
        (warning,) = (message for message in caplog.messages if "inheritance children" in message)
        assert "public.child" in warning
        caplog.clear()

    async with grpc_node() as node, Client(node.target) as client, running_connector(client, config, "streaming"):
        assert_one_warning()
        await verify(client, config)
        assert_one_warning()
