"""The servers of the abuse test, and the second tenant who uses them meanwhile."""

import asyncio
import contextlib
import gzip
import re
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Iterator
from pathlib import Path

import grpc
import httpx
import msgspec
from aiohttp import web

from durable_streams_cluster.common.limits import KIB, MIB
from tests.cluster.server.access_harness import BINARY, GATEWAY_TOKEN, OK, TIMEOUT_S, Endpoint, Tenant, auth_file
from tests.cluster.server.test_access_table import AWARENESS, DOCUMENT, STREAM, SUBSCRIPTION, awareness, pending
from tests.robustness.security.abuse import probe
from tests.robustness.security.abuse.behaviors import LARGE_BYTES
from tests.robustness.security.abuse.endpoints import JSON
from tests.robustness.security.abuse.probe import Sample
from tests.support.server_process import LOOPBACK, ROOT, Server, free_ports, peak_resident_mb, running, wait_until

SETTINGS = {"memory_budget": "64MiB", "max_append_bytes": "1MiB", "max_connections": "512", "proxy_max_requests": "64"}
"""Small limits, so that the ceiling is tight and little traffic reaches each limit."""
NODE_COUNT = 3
SETTLE_INTERVAL_S = 0.005
MAX_SETTLE_S = 2.0
MONITOR_INTERVAL_S = 0.25
LARGE_APPEND_BYTES = 300_000
UPSTREAM_DELAY_S = 3.0
STATE_STREAM = "/v1/stream/{t}/state"


class ProbedServer(Server):
    """A node or gateway with a ``probe``."""

    endpoint: Endpoint

    def __init__(self, folder: Path, kind: str, **settings: str) -> None:
        super().__init__(folder, **SETTINGS, **settings)
        self.name = folder.name
        self._kind = kind
        self._probe_port = free_ports(1)[0]
        listeners = self.ports if kind == "serve" else ("http", "grpc", "ops")
        self.settings |= {name: self.address(name) for name in listeners}

    def address(self, listener: str) -> str:
        return f"{LOOPBACK}:{self.ports[listener]}"

    def command(self) -> list[str]:
        return [sys.executable, "-m", probe.__name__, str(self._probe_port), self._kind]

    def environment(self) -> dict[str, str]:
        environment = super().environment()
        return environment | {"PYTHONPATH": f"{ROOT}:{environment['PYTHONPATH']}"}

    def read_ceiling_mb(self) -> int:
        """Return the memory ceiling that ``config check`` prints."""
        action = "check-gateway" if self._kind == "gateway" else "check"
        command = [sys.executable, "-m", "durable_streams_client.cli", "config", action]
        output = subprocess.check_output(command, env=self.environment(), text=True)
        return int(re.findall(r"Memory ceiling: (\d+) MiB", output)[0])

    def read_peak_mb(self) -> float:
        """Return the peak resident memory of the server, plus that of its current subprocesses."""
        assert self.process is not None
        pid = self.process.pid
        total_mb = peak_resident_mb(pid)
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with contextlib.suppress(OSError, IndexError):  # It has exited.
                total_mb += peak_resident_mb(int(child))
        return total_mb

    def read_metric(self, name: str) -> float:
        text = httpx.get(f"{self.ops_url}/metrics", trust_env=False, timeout=TIMEOUT_S).text
        return float(re.findall(rf"^durable_streams_{name}(?:{{.*}})? (\S+)", text, re.MULTILINE)[0])

    def is_leader(self) -> bool:
        response = httpx.get(f"{self.ops_url}/readyz?verbose", trust_env=False, timeout=TIMEOUT_S)
        return "leader: leader in term" in response.text

    @contextlib.asynccontextmanager
    async def probed(self) -> AsyncIterator[None]:
        """Connect to the probe during the block."""
        self._reader, self._writer = await asyncio.open_connection(LOOPBACK, self._probe_port, limit=MIB)
        with contextlib.closing(self._writer):
            yield

    @contextlib.asynccontextmanager
    async def connected(self, upstream_url: str) -> AsyncIterator[None]:
        """Provide ``endpoint`` during the block."""
        async with (
            httpx.AsyncClient(timeout=TIMEOUT_S, trust_env=False) as http,
            grpc.aio.insecure_channel(self.address("grpc"), [("grpc.enable_http_proxy", 0)]) as channel,
        ):
            self.endpoint = Endpoint(self.url, http, channel, upstream_url)
            yield

    async def sample(self) -> Sample:
        self._writer.write(b"\n")
        return msgspec.json.decode(await self._reader.readline(), type=Sample)

    async def settle(self) -> Sample:
        """Return a sample once the server has processed its input, or after ``MAX_SETTLE_S``."""
        deadline_s = time.monotonic() + MAX_SETTLE_S
        sample = await self.sample()
        while True:
            await asyncio.sleep(SETTLE_INTERVAL_S)
            previous = sample
            sample = await self.sample()
            if sample.cpu_s - previous.cpu_s < SETTLE_INTERVAL_S / 5 or time.monotonic() > deadline_s:
                return sample


@contextlib.contextmanager
def running_servers(folder: Path, upstream_url: str) -> Iterator[tuple[ProbedServer, ProbedServer, list[ProbedServer]]]:
    """Run a cluster and a gateway. Yield the leader, the gateway and the followers."""
    (folder / "auth.toml").write_text(auth_file())
    common = {
        "auth_file": str(folder / "auth.toml"),
        "proxy_secret": "p" * 32,
        "proxy_allow": upstream_url,
        "proxy_routes": f"echo={upstream_url}",
    }
    names = [f"n{number + 1}" for number in range(NODE_COUNT)]
    nodes = [
        ProbedServer(folder / name, "serve", node=name, data_dir=str(folder / name / "data"), **common)
        for name in names
    ]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.settings["initial_cluster"] = ",".join(f"{each.name}={each.address('peer')}" for each in nodes)
            stack.callback(node.launch().kill)
        for node in nodes:
            assert node.process is not None
            node.process.wait_ready()
        wait_until(lambda: any(node.is_leader() for node in nodes), "no leader was elected")
        leader, *followers = sorted(nodes, key=ProbedServer.is_leader, reverse=True)
        gateway = ProbedServer(
            folder / "gateway", "gateway", target=leader.address("grpc"), token=GATEWAY_TOKEN, **common
        )
        stack.enter_context(running(gateway))
        yield leader, gateway, followers


@contextlib.asynccontextmanager
async def upstream_server(port: int) -> AsyncIterator[None]:
    """Serve the proxy's upstream. It echoes each request, after a delay if the body is a large run of ``x``."""

    async def echo(request: web.BaseRequest) -> web.Response:
        try:
            body = await request.content.read()
        except ConnectionError:
            return web.Response(status=400)
        if body.startswith(b"x" * KIB):
            await asyncio.sleep(UPSTREAM_DELAY_S)
        return web.Response(body=body[:LARGE_BYTES])

    runner = web.ServerRunner(web.Server(echo, max_line_size=MIB, max_field_size=MIB))
    await runner.setup()
    try:
        await web.TCPSite(runner, LOOPBACK, port).start()
        yield
    finally:
        await runner.cleanup()


class SecondTenant:
    """A well-behaved tenant, who sends appends, jobs and every kind of read to one server."""

    def __init__(self, server: ProbedServer) -> None:
        self._tenant = Tenant(server.endpoint, f"monitor-{server.name}")
        self._results: list[tuple[float, str, str]] = []

    async def set_up(self) -> None:
        assert await self._tenant.http(f"PUT {STREAM}", content=b"data") == OK
        assert await pending(self._tenant) == OK
        assert await awareness(self._tenant) == OK
        row = {"type": "t", "key": "k", "value": 1, "headers": {"operation": "insert"}}
        assert await self._tenant.http(f"PUT {STATE_STREAM}", {"content-type": JSON}, json=[row]) == OK

    async def tear_down(self) -> None:
        assert await self._tenant.http(f"DELETE {SUBSCRIPTION}") == OK

    async def run(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            await self.run_once()
            await asyncio.sleep(MONITOR_INTERVAL_S)

    async def run_once(self) -> None:
        tenant = self._tenant
        await self._measure("append", tenant.http(f"POST {STREAM}", content=b"x"))
        append = tenant.rpc("Streams.Append", path=tenant.stream, content_type=BINARY, body=b"x")
        await self._measure("gRPC append", append)
        await self._read_in_every_way()
        await self._measure("job", self._run_job())

    async def transfer_large(self) -> None:
        """Make large appends and read each of them. ``run`` omits these, which would skew the heap."""
        tenant = self._tenant
        path = f"{tenant.name}/large"
        url = f"/v1/stream/{path}"
        await self._measure("create", tenant.http(f"PUT {url}"))
        for size in (LARGE_APPEND_BYTES, LARGE_BYTES):
            body = bytes(size)
            await self._measure(f"append of {size} bytes", tenant.http(f"POST {url}", content=body))
            compressed = tenant.http(f"POST {url}", {"content-encoding": "gzip"}, content=gzip.compress(body))
            await self._measure(f"compressed append of {size} bytes", compressed)
            append = tenant.rpc("Streams.Append", path=path, content_type=BINARY, body=body)
            await self._measure(f"gRPC append of {size} bytes", append)
        identity = {"accept-encoding": "identity"}
        await self._measure("large read", tenant.http(f"GET {url}?offset=-1", identity))
        await self._measure("large compressed read", tenant.http(f"GET {url}?offset=-1"))
        await self._measure("large long-poll", tenant.http(f"GET {url}?tail=1&live=long-poll", identity))
        await self._measure("large SSE read", tenant.http(f"GET {url}?tail=1&live=sse"))
        await self._measure("large multiplexed read", tenant.multiplex({"streams": [{"url": f"{path}?tail=1"}]}))
        await self._measure("large gRPC read", tenant.rpc("Streams.Read", path=path, tail=1))
        follow = {"read_id": 1, "start": {"path": path, "tail": 1}}
        await self._measure("large gRPC live read", tenant.rpc("Streams.Follow", requests=[follow]))
        await self._measure("delete", tenant.http(f"DELETE {url}"))

    async def _read_in_every_way(self) -> None:
        tenant = self._tenant
        prefix = f"{tenant.name}/"
        await self._measure("read", tenant.http(f"GET {STREAM}?tail=1"))
        await self._measure("long-poll", tenant.http(f"GET {STREAM}?tail=1&live=long-poll"))
        await self._measure("SSE read", tenant.http(f"GET {STREAM}?tail=1&live=sse"))
        await self._measure("listing", tenant.http(f"GET /v1/stream/?prefix={prefix}"))
        await self._measure("multiplexed read", tenant.multiplex({"streams": [{"url": f"{tenant.stream}?tail=1"}]}))
        await self._measure("prefix read", tenant.multiplex({"prefixes": [{"url": prefix, "include": "streams"}]}))
        await self._measure("HEAD", tenant.http(f"HEAD {STREAM}"))
        await self._measure("state view", tenant.http(f"GET {STATE_STREAM}?view=state"))
        await self._measure("appends view", tenant.http(f"GET {STATE_STREAM}?view=appends"))
        await self._measure("Yjs snapshot lookup", tenant.http(f"GET {DOCUMENT}?offset=snapshot"))
        await self._measure("Yjs read", tenant.http(f"GET {DOCUMENT}?offset=-1"))
        await self._measure("Yjs long-poll", tenant.http(f"GET {DOCUMENT}?offset=-1&live=long-poll"))
        await self._measure("Yjs awareness read", tenant.http(f"GET {AWARENESS}&offset=-1&live=sse"))
        document = {"url": f"../yjs/{tenant.name}/docs/d"}
        await self._measure("multiplexed Yjs read", tenant.multiplex({"streams": [document]}))
        await self._measure("gRPC listing", tenant.rpc("Streams.List", prefix=prefix))
        await self._measure("gRPC read", tenant.rpc("Streams.Read", path=tenant.stream, tail=1))
        follow = {"read_id": 1, "start": {"path": tenant.stream, "tail": 1}}
        await self._measure("gRPC live read", tenant.rpc("Streams.Follow", requests=[follow]))
        await self._measure("gRPC prefix watch", tenant.rpc("Streams.WatchPrefix", prefix=prefix))

    def take_results(self) -> list[tuple[float, str, str]]:
        """Return the duration, the name and the result of each operation since the last call."""
        results = self._results
        self._results = []
        return results

    async def _run_job(self) -> str:
        claim = await self._tenant.send(f"POST {SUBSCRIPTION}/claim", json={"worker": "w"})
        if claim.is_error:
            return claim.text
        lease = claim.json()
        acks = [{"path": stream["path"], "offset": stream["tail_offset"]} for stream in lease["streams"]]
        body = {"wake_id": lease["wake_id"], "generation": lease["generation"], "acks": acks, "done": True}
        headers = {"authorization": f"Bearer {lease['token']}"}
        return await self._tenant.http(f"POST {SUBSCRIPTION}/ack", headers, json=body)

    async def _measure(self, name: str, operation: Awaitable[str]) -> None:
        started_s = time.monotonic()
        try:
            result = await operation
        except httpx.HTTPError as error:
            result = repr(error)
        self._results.append((time.monotonic() - started_s, name, result))
