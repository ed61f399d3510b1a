"""Durable State: the npm library and the SDK materialize the same rows despite leader failures and compaction.

``STATE_EVENTS`` sets the number of events (default 20,000; use 100,000 for a long run).
"""

import asyncio
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from durable_streams_client import Client, Producer, ProducerConfig
from durable_streams_client.state import Collection, Message, StateSchema, StreamDB
from durable_streams_client.state.events import build_change
from tests.e2e.test_sdk import kill_leader
from tests.e2e.three_nodes import NODE_NAMES, three_node_cluster
from tests.support import npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server

pytestmark = pytest.mark.nightly(part="browser")

EVENTS = int(os.environ.get("STATE_EVENTS", "20000"))
SEED = int(os.environ.get("STATE_SEED", "1"))
KEYS = 300
LAST_TXID = "last-txid"
POLICY = """
[prefixes."room"]
compact-state = "50KiB"
validate-state-events = "on"
"""
FAST_COMPACTION_MAIN = """
import sys
from durable_streams_client.cli.main import main
from durable_streams_cluster.features.state import compactor

assert compactor.MIN_EVENT_AGE_MS > 1000
compactor.MIN_EVENT_AGE_MS = 1000
sys.exit(main())
"""
HERE = Path(__file__).parent


class RoomSchema(StateSchema):
    users = Collection[Any]("user", key="id")
    notes = Collection[Any]("note", key="id")


def random_events(random: Random, count: int) -> Iterator[Message]:
    """Yield random events, some of an unknown type. ``reset`` is omitted because the official library fails on it."""
    for _ in range(count):
        if random.random() < 0.01:
            yield {"headers": {"control": random.choice(("snapshot-start", "snapshot-end"))}}
            continue
        operation: Any = random.choice(("insert", "update", "upsert", "delete"))
        value = {name: random.randrange(1000) for name in "abcd" if random.random() < 0.5}
        type_ = random.choice(("user", "user", "note", "other"))
        yield build_change(operation, type_, str(random.randrange(KEYS)), value)


class FastCompactionServer(Server):
    """A node that compacts events after one second instead of one minute."""

    def command(self) -> list[str]:
        python, _, _, *rest = super().command()
        return [python, "-c", FAST_COMPACTION_MAIN, *rest]


class NpmReader:
    """A Node.js process that materializes a stream with the official library."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, url: str) -> NpmReader:
        """Start the process and wait until it has caught up."""
        script = npm.packages() / "state_reader.mjs"
        await asyncio.to_thread(shutil.copy, HERE / script.name, script)
        command = [*npm.commands()[0], str(script), url, LAST_TXID]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, limit=1 << 24)
        reader = cls(process)
        assert await reader.read_line() == "ready"
        return reader

    async def read_line(self) -> str:
        assert self._process.stdout is not None
        return (await self._process.stdout.readline()).decode().rstrip("\n")

    async def rows(self) -> dict[str, Any]:
        """Wait until the process has seen the last transaction, and return its rows."""
        line = await self.read_line()
        assert line, f"the reader exited early with code {await self._process.wait()}"
        rows: dict[str, Any] = json.loads(line)
        await self._process.wait()
        return rows


async def write_events(producer: Producer, random: Random, count: int) -> None:
    for number, event in enumerate(random_events(random, count)):
        await producer.append(event)
        if number % 50 == 0:
            await asyncio.sleep(0)
    await producer.flush()


def test_all_readers_materialize_same_rows(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def run_scenario(base: str, servers: dict[str, Server]) -> dict[str, Any]:
        targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        url = f"{base}/v1/stream/room"
        random = Random(SEED)
        async with Client(targets) as writer, Client(targets[::-1]) as reader:
            stream = writer.stream("room", content_type="application/json")
            await stream.create()
            live = await NpmReader.start(url)
            async with (
                StreamDB(reader.stream("room"), RoomSchema) as db,
                stream.producer(config=ProducerConfig(batch_records=100)) as producer,
            ):
                for _ in range(2):
                    await write_events(producer, random, EVENTS // 3)
                    writing = asyncio.create_task(write_events(producer, random, EVENTS // 6))
                    await asyncio.to_thread(kill_leader, servers)
                    await writing
                await producer.append(build_change("delete", "user", "missing", headers={"txid": LAST_TXID}))
                await producer.flush()
                await db.wait_for_txid(LAST_TXID, timeout_s=60)
                sdk_rows = {"user": dict(db[RoomSchema.users]), "note": dict(db[RoomSchema.notes])}
            for _ in range(300):
                if (await stream.read()).compacted_upto:
                    break
                await asyncio.sleep(0.1)
            else:
                pytest.fail("the stream was not compacted")
            async with StreamDB(reader.stream("room"), RoomSchema) as late_db:
                assert {"user": dict(late_db[RoomSchema.users]), "note": dict(late_db[RoomSchema.notes])} == sdk_rows
            live_rows = await live.rows()
            late_rows = await (await NpmReader.start(url)).rows()
        assert live_rows.pop("batches") > 10
        assert late_rows.pop("batches") >= 1
        assert live_rows == late_rows == sdk_rows
        return sdk_rows

    (tmp_path / "config.toml").write_text(POLICY)
    nodes = {name: FastCompactionServer(tmp_path / name) for name in NODE_NAMES}
    arguments = ("--config", str(tmp_path / "config.toml"))
    with three_node_cluster(tmp_path, nodes, arguments) as servers:
        # Read through a gateway, because the official client fails permanently if a killed node truncates a response.
        gateway = GatewayServer(tmp_path / "gateway", [f"{LOOPBACK}:{node.ports['grpc']}" for node in servers.values()])
        gateway.start()
        try:
            rows = asyncio.run(run_scenario(gateway.url, servers))
        finally:
            gateway.stop()
    assert all(len(table) > KEYS // 2 for table in rows.values())
    with capsys.disabled():
        count = sum(map(len, rows.values()))
        print(f"\nseed {SEED}: {EVENTS} events, two leaders killed, all readers agree on {count} rows")
