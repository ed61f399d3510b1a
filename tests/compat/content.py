"""The content of the fixtures. ``build`` writes it once, and every later build must describe it identically."""

import asyncio
import contextlib
import json
import secrets
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import (
    Append,
    Compact,
    CompactedRecord,
    Create,
    Delete,
    Fork,
    LeaseHolder,
    LeaseTerms,
    Producer,
    RenewLease,
    ReplaceMetadata,
    Trim,
)
from durable_streams_cluster.streams.outcomes import Created
from tests.cluster.replica.harness import make_single_replica
from tests.support.virtual_time_node import new_driver, start_driver

TEXT = "text/plain"
JSON = "application/json"
PATHS = (
    "batched",
    "trimmed",
    "owned",
    "text",
    "json",
    "closed",
    "produced",
    "ttl",
    "expires-at",
    "fork",
    "fork/of/fork",
    "empty",
    "soft-deleted",
    "soft-deleted-fork",
    "recreated",
    "deleted",
    "compacted",
    "gapped",
    "gapped-fork",
    "leased",
)


@contextlib.asynccontextmanager
async def serve_directory(directory: Path) -> AsyncIterator[tuple[LocalStreamService, Driver]]:
    """Serve a data directory in this process, and yield its stream service and driver."""
    kv = RocksKv.open(directory, memory_budget=64 * MIB)
    clock = SystemClock()

    def fatal(error: BaseException) -> None:
        raise error

    # Random, as in a real node: writes that reuse the run ID stored in a fixture would be dropped as duplicates.
    replica = make_single_replica(kv, Now(clock.monotonic_ms(), clock.wall_ms()), run_id=secrets.randbits(63))
    driver = new_driver(replica, kv, clock, on_fatal=fatal)
    try:
        yield await start_driver(driver), driver
        await driver.drain()
    finally:
        driver.close()
        kv.close()


def create(path: str, content_type: str | None = TEXT, body: bytes = b"", **fields: object) -> Create:
    """Return the command for a PUT request."""
    options = {"ttl_s": None, "expires_at_ms": None, "closed": False, "fork": None, **fields}
    return Create(path, content_type, body=body, **options)  # type: ignore[arg-type]


def append(path: str, body: bytes, content_type: str = TEXT, producer: Producer | None = None) -> Append:
    """Return the command for a POST request."""
    return Append(path, content_type, body, False, b"seq-1" if path == "text" else None, producer)


async def build(directory: Path) -> None:
    """Write at least one example of every kind of stored value."""
    async with serve_directory(directory) as (streams, driver):
        await streams.submit(create("text", body=b"first"))
        await streams.submit(append("text", b"second"))
        await streams.submit(create("json", JSON, b'{"n":1},{"n":2}'))
        await streams.submit(append("json", b'{"n":3}', JSON))
        await streams.submit(create("closed", body=b"final", closed=True))
        await streams.submit(create("produced"))
        for seq in range(70):
            await streams.submit(append("produced", b"%d;" % seq, producer=Producer("p", 3, seq)))
        await streams.submit(create("ttl", ttl_s=300_000_000))
        await streams.submit(create("expires-at", expires_at_ms=32_503_680_000_000))
        await streams.submit(create("fork", None, fork=Fork("json", None, 0)))
        await streams.submit(append("fork", b'{"n":4}', JSON))
        await streams.submit(create("fork/of/fork", None, fork=Fork("fork", None, 0)))
        await streams.submit(create("empty", None))
        await streams.submit(create("soft-deleted", body=b"kept for its fork"))
        await streams.submit(create("soft-deleted-fork", None, fork=Fork("soft-deleted", None, 0)))
        await streams.submit(Delete("soft-deleted"))
        await streams.submit(create("recreated", body=b"first stream"))
        await streams.submit(Delete("recreated"))
        await streams.submit(create("recreated", body=b"second stream"))
        await streams.submit(create("deleted", body=b"x"))
        await streams.submit(Delete("deleted"))
        await streams.submit(create("batched", JSON))
        # Concurrent appends share one record.
        await asyncio.gather(*(streams.submit(append("batched", b"%d" % n, JSON)) for n in range(20)))
        await streams.submit(create("trimmed"))
        for body in (b"trimmed", b"kept"):
            await streams.submit(append("trimmed", body))
        ref = streams.expiry.lookup_local("trimmed")
        assert isinstance(ref, tuple)
        await driver.group.propose(Trim("trimmed", ref[0].id, len(b"trimmed")), 0)
        await streams.submit(create("compacted", JSON))
        for number in range(4):
            await streams.submit(append("compacted", b"%d" % number, JSON))
        ref = streams.expiry.lookup_local("compacted")
        assert isinstance(ref, tuple)
        await driver.group.propose(Compact("compacted", ref[0].id, 0, (CompactedRecord(2, b"1"),), upto=3), 0)
        await streams.submit(create("gapped", body=b"inherited, "))
        await streams.submit(create("gapped-fork", None, fork=Fork("gapped", None, 0)))
        for body in (b"freed, ", b"kept"):
            await streams.submit(append("gapped", body))
        ref = streams.expiry.lookup_local("gapped")
        assert isinstance(ref, tuple)
        await driver.group.propose(Trim("gapped", ref[0].id, len(b"inherited, freed, ")), 0)
        await streams.submit(create("owned", body=b"counted", owner="ann", user_metadata='{"n":1}'))
        await streams.submit(ReplaceMetadata("owned", '{"title":"replaced"}'))
        await streams.submit(create("leased", owner="ann", lease=LeaseTerms(60_000, b"stream ended")))
        for producer_id in ("holding", "released"):
            await streams.submit(RenewLease("leased", LeaseHolder(producer_id, 1), 30_000, b"run ended", TEXT))
        await streams.submit(Append("leased", TEXT, b"x", False, None, Producer("released", 1, 0), release_lease=True))


async def describe(directory: Path, paths: Iterable[str] = PATHS) -> str:
    """Return everything that a client can observe of these streams, as JSON lines."""
    lines = []
    async with serve_directory(directory) as (streams, driver):
        view = driver.group.view
        for path in paths:
            meta = await streams.head(path)
            if not isinstance(meta, StreamInfo):
                lines.append({"path": path, "outcome": type(meta).__name__})
                continue
            page = await streams.read(path, OffsetSentinel.START)
            local = streams.expiry.lookup_local(path)
            assert isinstance(page, Page)
            assert isinstance(local, tuple)
            lines.append(
                {
                    "path": path,
                    "type": meta.content_type,
                    "tail": str(meta.next_offset),
                    "closed": meta.closed,
                    "ttl_s": meta.ttl_s,
                    "expires_at_ms": meta.expires_at_ms,
                    "forks": local[1].forks,
                    "metadata": meta.user_metadata,
                    "leases": [
                        [lease.producer_id, lease.duration_ms, view.final_message(local[0], lease.producer_id).decode()]
                        for lease in local[1].leases
                    ],
                    "stream": page.stream_id.rpartition("-")[0],  # The slot and the stream ID.
                    "bodies": [body.decode() for body in page.bodies],
                }
            )
        duplicate = await streams.submit(append("produced", b"69;", producer=Producer("p", 3, 69)))
        lines.append({"duplicate": repr(duplicate)})
        repeated_create = await streams.submit(create("fork", None, fork=Fork("json", None, 0)))
        assert isinstance(repeated_create, Created)
        lines.append({"existed": repeated_create.existed})
        if usages := view.list_usage("", 10):
            lines.append({"usage": [[owner, usage.streams, usage.stored_bytes] for owner, usage in usages]})
    return "".join(json.dumps(line) + "\n" for line in lines)


def describe_sync(directory: Path, paths: Iterable[str] = PATHS) -> str:
    """Run ``describe`` from synchronous code."""
    return asyncio.run(describe(directory, paths))
