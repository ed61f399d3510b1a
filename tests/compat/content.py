"""The content of a new fixture. A feature that stores a new kind of data must add an example here."""

import asyncio
import random
import sys

import httpx
import psycopg
from pycrdt import Text

from durable_streams_client import Client, WriterLease
from durable_streams_client.state.events import build_change
from durable_streams_client.testing.postgres import running_postgres
from durable_streams_client.yjs import YjsDocument
from durable_streams_cluster.storage.rocksdb.blobs import MIN_BLOB_BYTES
from durable_streams_proto.slots import SlotMap
from tests.compat.deployment import (
    ADMIN_TOKEN,
    JSON,
    LIMITED_TOKEN,
    TEXT,
    FixtureNode,
    exchange,
    producer_headers,
    request_through_proxy,
)
from tests.support.fake_llm import running_llm
from tests.support.server_process import LOOPBACK, Process, clean_environment, wait_until

FAR_FUTURE_MS = 32_503_680_000_000
DELETED_PATHS = ("deleted", "soft-deleted")
POSTGRES_CONFIG = 'stream = "app/db"\n[[tables]]\nname = "public.todos"\nstream = "org/{org}/db"\n'


async def write_history(node: FixtureNode, path: str, metric: str) -> None:
    """Write a stream, and wait until ``metric`` shows that the node has packed or uploaded it."""
    rng = random.Random(path)
    async with Client(node.target, token=ADMIN_TOKEN) as client:  # Over gRPC, concurrent appends share a record.
        stream = client.stream(path, content_type=JSON)
        await stream.create()
        for _ in range(40):
            await asyncio.gather(*(stream.append(rng.randbytes(50).hex()) for _ in range(4)))

        def has_moved() -> bool:
            lines = httpx.get(f"{node.ops_url}/metrics").text.splitlines()
            return any(float(line.split()[-1]) for line in lines if line.startswith(f"durable_streams_{metric}"))

        wait_until(has_moved, f"{metric} is still 0")
        if "bucket" not in node.settings:
            await stream.replace_metadata({"compact-state": True})  # Keeps the blocks out of a later bucket.


async def write_streams(node: FixtureNode) -> None:
    """Write streams in every state, a producer, a quota's usage and a revocation."""
    async with node.client() as client:
        for path in ("text", "produced", "recreated", "trimmed", *DELETED_PATHS):
            await client.stream(path).create(content_type=TEXT, body="first;", metadata={"title": "initial"})
        await client.stream("text").append("second;", stream_seq="5")
        await client.stream("text").replace_metadata({"title": "replaced"})
        await client.stream("empty").create()
        await client.stream("closed").create(body=bytes(range(256)), closed=True)
        await client.stream("ttl").create(ttl_s=86_400)
        await client.stream("expires-at").create(expires_at_ms=FAR_FUTURE_MS)
        await client.stream("lease/expired").create(content_type=TEXT, lease=WriterLease(1, "died"))
        await client.stream("lease/long").create(content_type=TEXT, lease=WriterLease(3600, "died"))
        for path in ("soft-deleted", "trimmed", "cold", "packed"):
            await _fork_across_shards(client, path)
        trimmed = client.stream("trimmed")
        await trimmed.trim(before=(await trimmed.append("freed;")).next_offset)
        await trimmed.append("kept;")
        for path in ("recreated", *DELETED_PATHS):
            await client.stream(path).delete()
        await client.stream("recreated").create(content_type=TEXT, body="again;")
        await client.revoke_tokens("revoked")
    with node.http() as http, node.http(LIMITED_TOKEN) as limited:
        for seq in range(70):
            http.post("/v1/stream/produced", headers=producer_headers("p", seq), content=b"x").raise_for_status()
        limited.put("/v1/stream/quota/-/first", content=b"counted").raise_for_status()
        wait_until(lambda: "stream-closed" in http.head("/v1/stream/lease/expired").headers, "the lease did not expire")


async def write_lifetimes(node: FixtureNode) -> None:
    """Replace a lifetime of each kind, including that of a stream in the bucket."""
    async with node.client() as client:
        await client.stream("lifetime/never").create(ttl_s=3600)
        await client.stream("lifetime/never").set_lifetime(never=True, metadata={"kept": True})
        await client.stream("lifetime/ttl").create(expires_at_ms=FAR_FUTURE_MS)
        await client.stream("lifetime/ttl").set_lifetime(ttl_s=86_400)
        await client.stream("lifetime/expires-at").create(ttl_s=3600, closed=True)
        await client.stream("lifetime/expires-at").set_lifetime(expires_at_ms=FAR_FUTURE_MS)
        await client.stream("cold").set_lifetime(ttl_s=86_400)


async def write_job(node: FixtureNode, path: str) -> None:
    """Write a completed job, and a fork that inherits its marker on each of two shards."""
    async with node.client() as client:
        job = client.stream(path, content_type=JSON)
        await job.create()
        async with job.attempt() as attempt:
            await attempt.write("done\n")
        for shard in range(2):
            fork = await job.fork(_find_fork_path(path, shard))
            await fork.close()
            assert (await fork.head()).job.status == "completed"


def _find_fork_path(path: str, shard: int) -> str:
    """Return a path for a fork that belongs to this one of two shards."""
    candidates = (f"{path}-fork-{number}" for number in range(100))
    return next(candidate for candidate in candidates if SlotMap.even(2).shard_of(candidate) == shard)


async def _fork_across_shards(client: Client, path: str) -> str:
    """Fork a stream to a path that belongs to the other one of two shards, and return that path."""
    fork_path = _find_fork_path(path, 1 - SlotMap.even(2).shard_of(path))
    fork = await client.stream(path).fork(fork_path)
    await fork.append("forked;")
    return fork_path


async def write_subscriptions(node: FixtureNode) -> None:
    """Write a webhook, a subscription with acknowledged and pending data, and one that a worker has claimed."""
    async with node.client() as client:
        await client.subscription("hook").create("hooks/*", webhook=f"http://{LOOPBACK}:1/hook")
        for name in ("jobs", "claimed"):
            await client.subscription(name).create("jobs/*", lease_s=600)
        job = client.stream("jobs/1", content_type=JSON)
        offset = (await job.create(body="done")).next_offset
        await job.append("pending")
        await (await client.subscription("jobs").claim("worker")).ack({job.path: offset}, done=True)
        await client.subscription("claimed").claim("worker")


async def write_shared_subscription(node: FixtureNode) -> None:
    """Write a shared subscription with a live claim, an interrupted attempt, a narrowed cursor and a waiting stream."""
    async with node.client() as client:
        await client.subscription("shared").create("queue/*", shared=True, lease_s=600)
        for name in ("held", "interrupted", "narrowed"):
            await client.stream(f"queue/{name}").create(content_type=JSON, body=b"[1,2,3]")
        exchange(node, "shared", "worker", 1, take=3).raise_for_status()
        await client.stream("queue/waiting").create(content_type=JSON, body="pending")
    interrupted = {"path": "queue/interrupted", "offset": "-1", "checkpoint": {"checksum": 1, "running": True}}
    narrowed = {
        "path": "queue/narrowed",
        "offset": "-1",
        "checkpoint": {"checksum": 1, "processed": 1},
        "narrowing": {"suspects": 2, "limit": 1},
    }
    acks = [interrupted, narrowed]
    exchange(node, "shared", "worker", 2, acks=acks, keep=["queue/held"], uses_batches=True).raise_for_status()


async def write_compacted_data(node: FixtureNode) -> None:
    """Write a Durable State stream and a Yjs document, and wait until both are compacted."""
    async with node.client() as client, YjsDocument(f"{node.url}/v1/yjs/app", "doc", token=ADMIN_TOKEN) as document:
        state = client.stream("state", content_type=JSON)
        await state.create()
        for value in ("superseded", "current"):
            result = await state.append(build_change("upsert", "user", "ann", {"name": value}))
        await state.replace_metadata({"compact-state": result.next_offset})
        await document.create()
        for letter in "ab":
            async with document.edit() as doc:
                doc.get("text", type=Text).insert(0, letter * 600)
    with node.http() as http:
        wait_until(lambda: "superseded" not in http.get("/v1/stream/state").text, "the state was not compacted")
        wait_until(
            lambda: "snapshot" in http.get("/v1/yjs/app/docs/doc?offset=snapshot").headers["location"],
            "the document was not compacted",
        )


def sync_postgres(node: FixtureNode) -> None:
    """Run a connector until it has copied one row and replicated another."""
    config = node.folder / "postgres.toml"
    config.write_text(POSTGRES_CONFIG)
    with running_postgres() as postgres, psycopg.connect(postgres.dsn(), autocommit=True) as sql, node.http() as http:
        sql.execute("CREATE TABLE todos (id text PRIMARY KEY, org text NOT NULL)")
        sql.execute("INSERT INTO todos VALUES ('copied', 'acme')")
        command = [sys.executable, "-m", "durable_streams_client.cli", "postgres", "sync", "--config", str(config)]
        command += ["--target", node.target, "--token", ADMIN_TOKEN]
        env = clean_environment() | {"DURABLE_STREAMS_POSTGRES_DSN": postgres.dsn()}
        connector = Process(command, env, node.folder, node.folder / "connector.log")

        def wait_for(path: str, text: str) -> None:
            wait_until(lambda: text in http.get(f"/v1/stream/{path}").text, lambda: connector.stderr)

        try:
            wait_for("app/db/-/sync", '"needs_snapshot":false')
            sql.execute("INSERT INTO todos VALUES ('replicated', 'acme')")
            wait_for("org/acme/db", "replicated")
        finally:
            connector.terminate()


async def record_response(node: FixtureNode) -> tuple[str, str]:
    """Record a response with the proxy. Return the upstream URL and the location of the recording."""
    async with running_llm() as upstream:
        upstream_url = f"{upstream.url}/3"
        location = await asyncio.to_thread(request_through_proxy, node, upstream_url)
        with node.http() as http:
            await asyncio.to_thread(
                wait_until, lambda: "stream-closed" in http.get(f"{location}&offset=-1").headers, "still recording"
            )
    return upstream_url, location


async def write_after_split(node: FixtureNode) -> list[str]:
    """Write new forks and running writer leases, and return the paths of the streams that only clients change."""
    async with node.client() as client:
        await client.stream("cold").append("after the split")
        await client.stream("text").set_lifetime(expires_at_ms=FAR_FUTURE_MS)
        await client.stream("large").create(body=b"x" * MIN_BLOB_BYTES)
        await _fork_across_shards(client, await _fork_across_shards(client, "text"))
        await client.stream("lease/producer").create(content_type=TEXT)
        with node.http() as http:
            headers = {"content-type": TEXT, "producer-id": "p", "producer-epoch": "1"}
            headers |= {"stream-lease": "acquire", "stream-lease-duration": "5"}
            http.patch("/v1/stream/lease/producer", headers=headers, content=b"died").raise_for_status()
        await client.stream("lease/stream").create(content_type=TEXT, lease=WriterLease(5, "died"))
        changing = ("wakes/", "lease/producer", "lease/stream")
        return [stream.path async for stream in client.list() if not stream.path.startswith(changing)]
