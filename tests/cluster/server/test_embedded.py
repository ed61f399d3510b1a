"""Tests for ``EmbeddedNode``: settings, isolation from the host process, startup, failure and shutdown."""

import asyncio
import logging
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_client import Client, UnavailableError, tokens
from durable_streams_client.testing import running_node
from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, DiskUnresponsive, StorageError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.server import embedded
from durable_streams_proto.v1.admin_pb2 import StatusRequest
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from tests.support import asgi
from tests.support.asgi import Exchange

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

PUT = "PUT /v1/stream/s\ncontent-type: text/plain\n\none"
POST = "POST /v1/stream/s\ncontent-type: text/plain\n\ntwo"
TAIL = "GET /v1/stream/s?offset=-1&live=sse\n\n"


def start_request(node: EmbeddedNode, request: str) -> Exchange:
    exchange = asgi.parse(request)
    exchange.start(node.asgi)
    return exchange


async def send_request(node: EmbeddedNode, request: str) -> Exchange:
    exchange = start_request(node, request)
    await exchange.finish()
    return exchange


async def read(node: EmbeddedNode) -> tuple[int | None, bytes]:
    exchange = await send_request(node, "GET /v1/stream/s?offset=-1\n\n")
    return exchange.status, exchange.body


async def wait_for_first_chunk(tail: Exchange) -> None:
    """Wait until the response has sent its first chunk."""
    while not tail.response_chunks:  # noqa: ASYNC110  # A plain ASGI exchange has no event to wait for.
        await asyncio.sleep(0)


def listening_sockets() -> set[str]:
    """Return the addresses of this process's listening sockets."""
    files = {str(file.readlink()) for file in Path("/proc/self/fd").iterdir() if file.is_symlink()}
    tables = [Path(f"/proc/self/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()]
    return {row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files}


# --- Settings.


def test_accepts_configuration_settings_as_keywords() -> None:
    rules = {"logs/": {"retain-age": "7d"}}
    node = EmbeddedNode(None, max_append_bytes="1MiB", sse_lifetime="5s", memory_budget=256 * MIB, prefixes=rules)
    config = node._config
    assert (config.limits.max_append_bytes, config.limits.sse_lifetime_s, config.limits.memory_budget) == (
        MIB,
        5,
        256 * MIB,
    )
    assert config.policies.for_path("logs/a").retain_age_s == 7 * 24 * 3600


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"max_apend_bytes": "1MiB"}, r"EmbeddedNode: unknown setting .*; did you mean 'max-append-bytes'\?"),
        ({"max_append_bytes": "1 MB"[::-1]}, r"max-append-bytes \(argument max_append_bytes\): .* is not a size"),
        ({"sse_lifetime": 30}, r"sse-lifetime \(argument sse_lifetime\): must be a string with a unit, .* not 30"),
        ({"prefixes": {"logs/": {"ttl": []}}}, r"prefixes \(argument prefixes\): must be tables of rules"),
        ({"prefixes": {"logs/": {"tll": "1h"}}}, r"prefixes \(argument prefixes\): "),
        (
            {"http": "127.0.0.1:80"},
            r"EmbeddedNode: http applies only to durable-streams serve; supported settings: node, ",
        ),
        ({"initial_cluster": "n1=a:1"}, r"initial_cluster applies only to durable-streams serve"),
        ({"shards": 2}, r"EmbeddedNode: shards applies only to durable-streams serve"),
        ({"grpc": "0.0.0.0:4438"}, r"grpc \(argument grpc\): .* can be reached by other machines"),
        ({"public_url": "ftp://x"}, r"public-url \(argument public_url\): 'ftp://x' is not http"),
    ],
)
def test_constructor_rejects_invalid_setting(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        EmbeddedNode("./data", **settings)


async def test_ignores_environment_and_leaves_process_state_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DURABLE_STREAMS_NODE", "other")
    monkeypatch.setenv("DURABLE_STREAMS_MAX_APPEND_BYTES", "nonsense")

    def process_state() -> list[Any]:
        handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
        names = ("", "durable_streams_cluster", "grpc", "uvicorn")
        loggers = [(logging.getLogger(name).level, logging.getLogger(name).handlers[:]) for name in names]
        return [handlers, loggers, listening_sockets()]

    before = process_state()
    async with EmbeddedNode(tmp_path / "data") as node:
        assert process_state() == before
        assert node._config.node == "n1"
        assert node.target is None
    assert process_state() == before


@pytest.mark.slow
def test_package_imports_dependencies_lazily() -> None:
    script = (
        "import sys, durable_streams_cluster as c; light = set(sys.modules); c.EmbeddedNode; "
        "print([n for n in ('asyncio', 'grpc', 'rocksdict', 'msgspec') if n in light], 'rocksdict' in sys.modules)"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout == "[] True\n"


@pytest.mark.slow
def test_import_error_names_missing_extra() -> None:
    script = "import sys; sys.modules['rocksdict'] = None; from durable_streams_cluster import EmbeddedNode"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert (
        "EmbeddedNode needs the package 'rocksdict'; try: pip install 'durable-streams-cluster[cluster]'"
        in result.stderr
    )


# --- Startup and shutdown.


async def test_responds_503_while_stopped_and_keeps_data_across_restarts(tmp_path: Path) -> None:
    node = EmbeddedNode(tmp_path / "data")
    app = node.asgi
    for content in (b"one", b"onetwo", b"onetwotwo"):
        assert (await read(node))[0] == 503
        async with node as entered:
            assert entered is node
            assert node.asgi is app
            await send_request(node, PUT)
            assert await read(node) == (200, content)
            await send_request(node, POST)
    assert (await read(node))[0] == 503


async def test_rejects_entering_running_node() -> None:
    node = EmbeddedNode(None)
    async with node:
        with pytest.raises(RuntimeError, match="already running"):
            await node.__aenter__()
        assert (await send_request(node, PUT)).status == 201


async def test_data_dir_is_locked_exclusively(tmp_path: Path) -> None:
    async with EmbeddedNode(tmp_path / "data"):
        second = EmbeddedNode(tmp_path / "data")
        with pytest.raises(DataDirLocked, match=r"in use by another process .*run a single worker process, or run a"):
            await second.__aenter__()
        assert (await read(second))[0] == 503
    async with second:
        assert (await send_request(second, PUT)).status == 201


@pytest.mark.integration
def test_data_dir_is_interchangeable_with_serve_command(tmp_path: Path) -> None:
    async def embed() -> bytes:
        async with EmbeddedNode(tmp_path / "data") as node:
            await send_request(node, POST)
            return (await read(node))[1]

    with running_node(tmp_path / "data") as server, httpx.Client(trust_env=False) as client:
        stream = f"{server.url}/v1/stream/s"
        assert client.put(stream, headers={"content-type": "text/plain"}, content=b"one").status_code == 201
    assert asyncio.run(embed()) == b"onetwo"
    with running_node(tmp_path / "data") as server, httpx.Client(trust_env=False) as client:
        assert client.get(f"{server.url}/v1/stream/s").content == b"onetwo"


async def test_exit_ends_live_reads_with_control_event() -> None:
    async with EmbeddedNode(None) as node:
        await send_request(node, PUT)
        tail = start_request(node, TAIL)
        await wait_for_first_chunk(tail)
    await tail.finish()
    assert tail.ended
    assert tail.response_chunks[-1].startswith(b"event: control\n")


async def test_drain_ends_live_reads_but_allows_writes() -> None:
    """ASGI servers wait for open responses before they shut down the application."""
    node = EmbeddedNode(None)
    node.drain()
    async with node:
        await send_request(node, PUT)
        tail = start_request(node, TAIL)
        await wait_for_first_chunk(tail)
        node.drain()
        await tail.finish()
        assert tail.response_chunks[-1].startswith(b"event: control\n")
        assert (await send_request(node, POST)).status == 204


async def test_cancelled_start_releases_data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_started = asyncio.Event()
    open_single_node = embedded.open_store.open_single_node
    loop = asyncio.get_running_loop()

    def open_and_signal(config: Any) -> Any:
        loop.call_soon_threadsafe(open_started.set)
        return open_single_node(config)

    monkeypatch.setattr(embedded.open_store, "open_single_node", open_and_signal)
    node = EmbeddedNode(tmp_path / "data")
    entering = asyncio.ensure_future(node.__aenter__())
    await open_started.wait()
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    async with node:
        assert (await send_request(node, PUT)).status == 201


def used_disk_bytes(path: Path) -> int:
    """Return what ``du`` reports, which includes preallocated space."""
    return sum(file.stat().st_blocks * 512 for file in path.rglob("*"))


async def test_disk_use_starts_small_and_ballast_grows_without_rejecting_appends(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with EmbeddedNode(tmp_path) as node:
        assert (await send_request(node, PUT)).status == 201
        assert used_disk_bytes(tmp_path) < 20_000_000
        responses = await asyncio.gather(*(send_request(node, POST + "x" * size) for size in (12 * MIB, 1, 1)))
        assert [response.status for response in responses] == [204] * 3
        wal_bytes = sum(file.stat().st_size for file in tmp_path.glob("db/*.log"))
        assert (tmp_path / "ballast").stat().st_size >= 8 * MIB + wal_bytes
    assert "write stall" not in caplog.text


async def test_failed_start_releases_data_dir(tmp_path: Path) -> None:
    async with EmbeddedNode(None, grpc="127.0.0.1:0") as other:
        node = EmbeddedNode(tmp_path / "data", grpc=other.target)
        with pytest.raises(ConfigError, match=r"grpc: cannot listen on .*the address is in use"):
            await node.__aenter__()
    assert used_disk_bytes(tmp_path) < 20_000_000
    async with node:
        assert (await send_request(node, PUT)).status == 201


# --- Failures.


@asynccontextmanager
async def node_with_hung_fsync(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[EmbeddedNode, Any]]:
    """Yield a node whose fsync hangs, and a function that makes the node fail."""
    monkeypatch.setattr(embedded, "FAILURE_GRACE_S", 0.0)
    node = EmbeddedNode(None)
    async with node:
        await send_request(node, PUT)
        assert node._run is not None
        driver = node._run._services.driver
        driver._disk.sync = lambda *_, **__: None  # type: ignore[method-assign]
        yield node, lambda: driver.fail(StorageError("the disk is gone"))


@pytest.mark.leaves_work_unfinished
async def test_store_failure_is_reported_and_ends_pending_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes: list[EmbeddedNode] = []

    async def run_until_failure() -> None:
        async with node_with_hung_fsync(monkeypatch) as (node, fail):
            nodes.append(node)
            tail = start_request(node, TAIL)
            append = start_request(node, POST)
            await wait_for_first_chunk(tail)
            assert not node.failed.is_set()
            assert not append.done
            fail()
            await node.failed.wait()
            assert str(node.failure) == "the disk is gone"
            rejected = await send_request(node, POST)
            assert rejected.status == 503
            assert b"has failed: the disk is gone" in rejected.body
            await append.finish()
            assert (append.status, b'"outcome_unknown"' in append.body) == (409, True)
            await tail.finish()
            assert tail.ended

    with pytest.raises(StorageError, match="the disk is gone"):
        await run_until_failure()
    (node,) = nodes
    assert node.failure is None
    async with node:
        assert not node.failed.is_set()
        assert (await send_request(node, PUT)).status == 201


async def test_failure_does_not_mask_application_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_until_failure() -> None:
        async with node_with_hung_fsync(monkeypatch) as (_, fail):
            fail()
            raise KeyError

    with pytest.raises(KeyError):
        await run_until_failure()


async def test_exit_raises_if_disk_hangs() -> None:
    node = EmbeddedNode(None)
    await node.__aenter__()
    assert node._run is not None
    driver = node._run._services.driver
    close, driver.close = driver.close, lambda: False  # type: ignore[method-assign]
    with pytest.raises(DiskUnresponsive):
        await node.__aexit__(None, None, None)
    close()
    assert (await read(node))[0] == 503


# --- gRPC.


async def test_auth_file_enables_authentication(tmp_path: Path) -> None:
    (tmp_path / "auth.toml").write_text(f'[signing]\nkeys = ["{32 * "k"}"]')
    misconfigured = EmbeddedNode(tmp_path / "data", auth_file=tmp_path / "none")
    node = EmbeddedNode(tmp_path / "data", auth_file=tmp_path / "auth.toml", grpc="127.0.0.1:0")
    with pytest.raises(ConfigError, match="none: No such file"):
        await misconfigured.__aenter__()
    async with node:
        assert (await read(node))[0] == 401
        assert node.target is not None
        async with Client(node.target, token=tokens.mint(32 * "k", create="s", read="s")) as client:
            await client.stream("s").create(content_type="text/plain", body="one")
            assert (await client.stream("s").read()).text() == "one"


async def test_in_process_client_needs_no_listener_and_survives_restart(tmp_path: Path) -> None:
    node = EmbeddedNode(tmp_path)
    sockets = listening_sockets()
    async with node.client() as client:
        stream = client.stream("s", content_type="application/json")
        messages = stream.consume().iter_json()
        async with node:
            await stream.create(body=1)
            assert await anext(messages) == 1
            waiting = asyncio.ensure_future(anext(messages))
            assert (await (await stream.fork("fork")).read_all()).json() == [1]
            assert listening_sockets() == sockets
        with pytest.raises(UnavailableError):
            await stream.append(0, timeout_s=0.01)
        async with node, stream.producer() as producer:
            await producer.append(2)
            assert await waiting == 2


async def test_in_process_blocking_client_works_in_another_thread() -> None:
    def write_and_read(node: EmbeddedNode) -> str:
        with node.sync_client() as client:
            client.stream("s").create(content_type="text/plain", body="one")
            return client.stream("s").read_all().text()

    async with EmbeddedNode(None) as node:
        assert await asyncio.to_thread(write_and_read, node) == "one"


async def test_optional_grpc_listener_serves_sdk_health_and_admin() -> None:
    node = EmbeddedNode(None, grpc="127.0.0.1:0")
    assert node.target is None
    async with node:
        assert node.target is not None
        assert len(listening_sockets()) == 1
        async with Client(node.target) as client:
            await client.stream("s").create(content_type="text/plain", body="one")
            assert (await client.stream("s").read()).text() == "one"
        assert await read(node) == (200, b"one")
        async with grpc.aio.insecure_channel(node.target) as channel:
            health = HealthStub(channel)
            admin = AdminStub(channel)
            watch: Any = health.Watch(HealthCheckRequest())
            assert (await watch.read()).status == HealthCheckResponse.SERVING
            assert (await admin.Status(StatusRequest())).members[0].member.node == "n1"
            rejected = await admin.ChangeMembership(MemberChangeRequest(remove="n1"))
            assert (rejected.result, rejected.message) == (
                MemberChangeResponse.REJECTED,
                "an embedded node cannot have peers",
            )
            assert node._run is not None
            health_task = node._run._grpc._health_task
            assert health_task is not None
            health_task.cancel()  # Draining must update the status immediately, without the periodic check.
            node.drain()
            assert (await watch.read()).status == HealthCheckResponse.NOT_SERVING
    assert node.target is None


@pytest.mark.slow
async def test_moves_history_to_bucket_and_reads_it_after_restart(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    body = b"token " * 1_000
    bucket.mkdir()
    settings = {"bucket": str(bucket), "pack_after": "1ms"}
    async with EmbeddedNode(tmp_path / "data", **settings) as node, node.client() as client, asyncio.timeout(30):
        await client.stream("chat", content_type="text/plain").create()
        await client.stream("chat", content_type="text/plain").append(body)
        while not node._run._services.driver.group.view.bucket_state().live_objects:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    with pytest.raises(ConfigError, match="bucket: is not set"):
        async with EmbeddedNode(tmp_path / "data"):
            pass
    async with EmbeddedNode(tmp_path / "data", **settings) as node, node.client() as client:
        assert (await client.stream("chat").read()).data == body
