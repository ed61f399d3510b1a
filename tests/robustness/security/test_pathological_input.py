"""Maximum-size and pathological values in every field of every route and RPC, sent to three nodes.

The valid requests come from the access table, which fails if a route or RPC is missing from it. The test prints the
longest event loop stalls and the requests that were in flight; the goal is to stay below 250 ms.
"""

import asyncio
import contextlib
import itertools
import multiprocessing
import re
import time
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

from durable_streams_cluster.common.limits import DEFAULT_MEMORY_BUDGET, KIB, MIB
from tests.cluster.server.access_harness import OK, Endpoint, Tenant, auth_file
from tests.cluster.server.test_access_table import HOLDER_HEADERS, HTTP, METADATA_HEADER, RPCS, STREAM, Row, json_stream
from tests.robustness.security.abuse.endpoints import JSON, CapturingTenant
from tests.robustness.security.abuse.testbed import upstream_server
from tests.robustness.security.pathological import HttpRequest, http_variants, rpc_variants
from tests.support.cluster_process import PORT_STRIDE, LocalCluster, is_running, running_cluster
from tests.support.server_process import LOOPBACK, free_ports, peak_resident_mb

TIMEOUT_S = 60
MAX_ERROR_BYTES = 4 * KIB
"""A larger error response quotes a value without truncating it."""
OVERHEAD_MB = 128
"""Memory that a node needs in addition to its budget."""
PROBE_INTERVAL_S = 0.02

ROWS: Mapping[str, Row] = {
    **HTTP,
    **RPCS,
    "stream.create metadata": Row(lambda t: t.http(f"PUT {STREAM}2", METADATA_HEADER), ""),
    "stream.replace_metadata If-Match": Row(
        lambda t: t.http(f"PATCH {STREAM}", {**METADATA_HEADER, "if-match": "1-0-0"}), ""
    ),
    "stream.create lease": Row(
        lambda t: t.http(f"PUT {STREAM}2", {"stream-lease-duration": "600", "stream-lease-final-message": ":eA==:"}), ""
    ),
    "stream.append release": Row(
        lambda t: t.http(f"POST {STREAM}", {"stream-lease": "release", "producer-seq": "0", **HOLDER_HEADERS}), ""
    ),
    "Streams.Create lease": Row(
        lambda t: t.rpc("Streams.Create", path=f"{t.stream}2", lease={"duration_ms": 600_000, "final_message": b"x"}),
        "",
    ),
    "stream.append JSON": Row(
        lambda t: t.http("POST /v1/stream/{t}/json", {"content-type": JSON}, content=b"1"), "", setup=json_stream
    ),
    "Streams.Append JSON": Row(
        lambda t: t.rpc("Streams.Append", path=f"{t.name}/json", content_type=JSON, body=b"1"), "", setup=json_stream
    ),
    "Streams.Read tail": Row(lambda t: t.rpc("Streams.Read", path=f"{t.name}/json", tail=1), "", setup=json_stream),
}


class Attacker:
    """Sends every ``stride``-th variant of each row to one node after the other, and records what went wrong."""

    def __init__(self, cluster: LocalCluster, http: httpx.AsyncClient, upstream_url: str, stride: int) -> None:
        self._cluster = cluster
        self._stride = stride
        self._http = http
        self._upstream_url = upstream_url
        self._tenant_ids = itertools.count()
        self.failures: list[str] = []
        self.sent: list[tuple[float, str]] = []
        """The monotonic start time and the description of each request."""

    async def attack(self, name: str, row: Row, node: int) -> None:
        url = self._cluster.urls[node]
        async with grpc.aio.insecure_channel(self._cluster.targets[node], [("grpc.enable_http_proxy", 0)]) as channel:
            tenant, method, request = await self._capture(row, Endpoint(url, self._http, channel, self._upstream_url))
            is_http = isinstance(request, HttpRequest)
            variants: Iterator[tuple[str, Any]] = http_variants(request) if is_http else rpc_variants(request)
            for label, variant in itertools.islice(variants, None, None, self._stride):
                self.sent.append((time.monotonic(), f"{name}: {label}"))
                if is_http:
                    is_accepted, failure = await _send_http(url, variant)
                else:
                    is_accepted, failure = await _send_rpc(channel, method, variant, tenant.bearer())
                if failure:
                    self.failures.append(f"{name}: {label}: {failure}")
                if is_accepted:
                    await self._reset(tenant, method, request)

    async def _capture(self, row: Row, endpoint: Endpoint) -> tuple[CapturingTenant, str, Any]:
        tenant = CapturingTenant(endpoint, f"t{next(self._tenant_ids)}")
        assert await tenant.http(f"PUT {STREAM}", content=b"data") == OK
        assert row.setup is None or await row.setup(tenant) == OK
        request = await tenant.capture(row)
        if isinstance(request, HttpRequest):
            return tenant, request.method, request
        return tenant, request.path, request.message

    async def _reset(self, tenant: Tenant, method: str, request: Any) -> None:
        """Undo an accepted create, so that the next variant is not rejected before it is examined."""
        if method == "PUT":
            await tenant.http(f"DELETE {request.target}")
        elif method.endswith("/Create"):
            await tenant.http(f"DELETE {STREAM}2")
        elif method.endswith("/CreateSubscription"):
            await tenant.http("DELETE /v1/stream/__ds/subscriptions/{t}")


async def _send_http(url: str, request: HttpRequest) -> tuple[bool, str]:
    """Return whether the request was accepted, and what is wrong with the response."""
    reader, writer = await asyncio.open_connection(LOOPBACK, int(url.rpartition(":")[2]), limit=MIB)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            writer.write(request.head())
            writer.write(request.body)
            head = await reader.readuntil(b"\r\n\r\n")
    except (ConnectionError, asyncio.IncompleteReadError, TimeoutError) as error:
        return False, f"no response: {error!r}"
    finally:
        writer.transport.abort()
    status = int(head[9:12])
    length = re.search(rb"content-length: (\d+)", head)
    if status == 500:
        return False, "status 500"
    if status >= 400 and length and int(length[1]) > MAX_ERROR_BYTES:
        return False, f"error of {int(length[1])} bytes"
    return status < 400, ""


async def _send_rpc(channel: grpc.aio.Channel, method: str, request: bytes, bearer: str) -> tuple[bool, str]:
    """Return whether the request was accepted, and what is wrong with the first response."""
    stub: Any = channel.unary_stream(method)
    call = stub(request, metadata=(("authorization", bearer),), timeout=TIMEOUT_S)
    try:
        await call.read()
    except grpc.aio.AioRpcError as error:
        is_bug = error.code() in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL, grpc.StatusCode.DEADLINE_EXCEEDED)
        return False, f"{error.code().name}: {(error.details() or '')[:200]}" if is_bug else ""
    finally:
        call.cancel()
    return True, ""


def probe(port: int, stop_file: Path) -> list[tuple[float, float]]:
    """Request ``/livez`` until the file exists. Return the duration and the monotonic start time of each request."""
    samples = []
    with contextlib.closing(HTTPConnection(LOOPBACK, port, timeout=TIMEOUT_S)) as connection:
        while not stop_file.exists():
            started_s = time.monotonic()
            connection.request("GET", "/livez")
            connection.getresponse().read()
            samples.append((time.monotonic() - started_s, started_s))
            time.sleep(PROBE_INTERVAL_S)
    return samples


def raft_term(port: int) -> str:
    with urllib.request.urlopen(f"http://{LOOPBACK}:{port}/metrics", timeout=TIMEOUT_S) as response:
        return str(re.findall(r"^durable_streams_raft_term(?:{.*})? (\S+)", response.read().decode(), re.MULTILINE)[0])


async def attack_all_rows(cluster: LocalCluster, upstream_port: int, stride: int = 1) -> Attacker:
    async with upstream_server(upstream_port), httpx.AsyncClient(timeout=TIMEOUT_S, trust_env=False) as http:
        attacker = Attacker(cluster, http, f"http://{LOOPBACK}:{upstream_port}", stride)
        for index, (name, row) in enumerate(ROWS.items()):
            await attacker.attack(name, row, index % cluster.nodes)
    return attacker


def target_cluster(folder: Path, upstream_port: int, nodes: int) -> contextlib.AbstractContextManager[LocalCluster]:
    (folder / "auth.toml").write_text(auth_file())
    upstream_url = f"http://{LOOPBACK}:{upstream_port}"
    return running_cluster(
        nodes=nodes,
        folder=folder,
        auth_file=str(folder / "auth.toml"),
        long_poll_timeout="100ms",
        proxy_secret="p" * 32,
        proxy_allow=upstream_url,
        proxy_routes=f"echo={upstream_url}",
    )


@pytest.mark.integration
def test_sample_of_pathological_input_is_handled(tmp_path: Path) -> None:
    """Build every request and send a few, so that a change which breaks the nightly test fails at once."""
    upstream_port = free_ports(1)[0]
    with target_cluster(tmp_path, upstream_port, nodes=1) as cluster:
        attacker = asyncio.run(attack_all_rows(cluster, upstream_port, stride=100))
    assert attacker.sent
    assert attacker.failures == []


@pytest.mark.nightly(part="security")
def test_pathological_input_does_not_disturb_the_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    upstream_port = free_ports(1)[0]
    stop_file = tmp_path / "stop"
    with (
        target_cluster(tmp_path, upstream_port, nodes=3) as cluster,
        # Separate processes, because this one is busy building requests.
        ProcessPoolExecutor(cluster.nodes, multiprocessing.get_context("spawn")) as pool,
    ):
        ops_ports = [cluster.base_port + PORT_STRIDE * node + 3 for node in range(cluster.nodes)]
        cluster.leader()
        term = max(map(raft_term, ops_ports), key=float)
        probes = [pool.submit(probe, port, stop_file) for port in ops_ports]
        try:
            attacker = asyncio.run(attack_all_rows(cluster, upstream_port))
        finally:
            stop_file.touch()
        assert all(map(is_running, cluster.pids.values())), "a node has exited"
        terms = {raft_term(port) for port in ops_ports}
        peak_mb = max(map(peak_resident_mb, cluster.pids.values()))
        stalls = sorted((sample for future in probes for sample in future.result()), reverse=True)

    with capsys.disabled():
        print(f"\n{len(attacker.sent)} requests, peak memory {peak_mb:.0f} MB, longest event loop stalls:")
        for duration_s, started_s in stalls[:10]:
            cause = next((label for sent_s, label in reversed(attacker.sent) if sent_s <= started_s), "startup")
            print(f"{duration_s * 1000:6.0f} ms  {cause}")
    assert attacker.failures == []
    assert terms == {term}, "an election has occurred"
    assert peak_mb < DEFAULT_MEMORY_BUDGET / MIB + OVERHEAD_MB
