"""Generated sequences of legal requests from one tenant, which must disturb neither the cluster nor a second tenant.

Each run draws a new seed and prints it. Pass ``--seed`` to send the same sequences again.
"""

import asyncio
import contextlib
import multiprocessing
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from random import SystemRandom
from typing import Any

import grpc
import httpx
import jwt
import pytest

from durable_streams_cluster.common.limits import KIB
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.cluster.server.access_harness import GATEWAY_TOKEN, ISSUER_SECRET, auth_file
from tests.robustness.security.test_pathological_input import OVERHEAD_MB, raft_term
from tests.robustness.security.workload import BINARY, CHANNEL_OPTIONS, Access, build_body, run_workload
from tests.support.cluster_process import PORT_STRIDE, LocalCluster, is_running, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, peak_resident_mb, running, wait_until

pytestmark = pytest.mark.nightly(part="security")

DURATION_S = 20
MAX_READ_S = 2.0
PROBE_INTERVAL_S = 0.02
PROBE_TIMEOUT_S = 30
BUDGETS_MB = {"node": 512, "gateway": 256}
"""The default memory budget of every process, by deployment. Two shards divide the budget of their node."""


@dataclass(frozen=True)
class Deployment:
    """The cluster, the ports to which both tenants connect, and the ID of each process."""

    cluster: LocalCluster
    http_port: int
    grpc_port: int
    pids: Mapping[str, int]

    def access(self, tenant: str) -> Access:
        token = jwt.encode(
            {"iss": "test", "aud": "streams", "sub": tenant, "exp": 1 << 35}, jwt.Key.load(ISSUER_SECRET, "HS256")
        )
        return Access(self.http_port, self.grpc_port, tenant, f"Bearer {token}")

    def terms(self) -> list[float]:
        """Return the highest Raft term of each shard."""

        def term(name: str, shard: int) -> float:
            return float(raft_term(int(self.cluster.address(name, "ops", shard).rpartition(":")[2])))

        return [max(term(name, shard) for name in self.cluster.names) for shard in range(self.cluster.shards)]


@contextlib.contextmanager
def running_deployment(folder: Path, server: str) -> Iterator[Deployment]:
    """Run three nodes, whose leader serves the tenants, or three nodes with two shards behind a gateway."""
    policy = folder / "auth.toml"
    policy.write_text(auth_file())
    with running_cluster(3, folder, shards=1 if server == "node" else 2, auth_file=str(policy)) as cluster:
        # If one node leads both shards, it transfers one leadership, which would look like an election under load.
        wait_until(
            lambda: len({cluster.leader(shard) for shard in range(cluster.shards)}) == cluster.shards,
            lambda: "the leaders are not balanced",
        )
        if server == "node":
            port = cluster.base_port + PORT_STRIDE * cluster.names.index(cluster.leader())
            yield Deployment(cluster, port, port + 1, cluster.pids)
            return
        gateway = GatewayServer(folder / "gateway", cluster.targets)
        gateway.arguments += ["--grpc", f"{LOOPBACK}:{gateway.ports['grpc']}"]
        gateway.settings |= {"auth_file": str(policy), "token": GATEWAY_TOKEN}
        with running(gateway):
            assert gateway.process is not None
            pids = {**cluster.pids, "gateway": gateway.process.pid}
            yield Deployment(cluster, gateway.ports["http"], gateway.ports["grpc"], pids)


def create_probed_streams(access: Access, cluster: LocalCluster) -> dict[str, int]:
    """Create a small and a larger stream on each shard, and return their sizes by path."""
    sizes = {
        cluster.path_on(shard, f"{access.tenant}/{size}"): size
        for shard in range(cluster.shards)
        for size in (KIB, 512 * KIB)
    }
    for path, size in sizes.items():
        headers = {**dict(access.metadata), "content-type": BINARY}
        url = access.streams_url + path
        body = build_body(BINARY, size)
        httpx.put(url, headers=headers, content=body, timeout=PROBE_TIMEOUT_S, trust_env=False).raise_for_status()
    return sizes


def probe(access: Access, sizes: Mapping[str, int], stop_file: Path) -> tuple[list[tuple[float, float, str]], set[str]]:
    """Read the streams until the file exists. Return each read's duration, start and name, and the failures."""
    samples = []
    failures = set()
    with (
        httpx.Client(headers=dict(access.metadata), timeout=PROBE_TIMEOUT_S, trust_env=False) as http,
        grpc.insecure_channel(access.grpc_target, CHANNEL_OPTIONS) as channel,
    ):
        stub: Any = StreamsStub(channel)

        def read(kind: str, path: str) -> bytes:
            if kind == "gRPC":
                request = pb.ReadRequest(path=path, offset="-1")
                return b"".join(stub.Read(request, metadata=access.metadata, timeout=PROBE_TIMEOUT_S).bodies)
            query = "?offset=-1&live=long-poll" if kind == "long-poll" else ""
            return http.get(access.streams_url + path + query).content

        reads = [(kind, path) for kind in ("catch-up", "long-poll", "gRPC") for path in sizes]
        while not stop_file.exists():
            kind, path = reads[len(samples) % len(reads)]
            started_s = time.monotonic()
            try:
                if (content := read(kind, path)) != build_body(BINARY, sizes[path]):
                    failures.add(f"{kind} {path}: {content[:200]!r}")
            except (httpx.TransportError, grpc.RpcError) as error:
                failures.add(f"{kind} {path}: {error.details() if isinstance(error, grpc.Call) else repr(error)}")
            samples.append((time.monotonic() - started_s, started_s, f"{kind} {path}"))
            time.sleep(PROBE_INTERVAL_S)
    return samples, failures


@pytest.mark.parametrize("server", ["node", "gateway"])
def test_legal_requests_disturb_neither_the_cluster_nor_another_tenant(
    server: str, tmp_path: Path, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    seed = pytestconfig.getoption("--seed")
    stop_file = tmp_path / "stop"
    if seed is None:
        seed = SystemRandom().randrange(1_000_000)
    with capsys.disabled():
        print(f"\n{server}: repeat with --seed {seed}")
    with (
        running_deployment(tmp_path, server) as deployment,
        # A separate process, because this one is busy with the first tenant's requests.
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        bystander = deployment.access("bystander")
        sizes = create_probed_streams(bystander, deployment.cluster)
        terms_before = deployment.terms()
        probing = pool.submit(probe, bystander, sizes, stop_file)
        try:
            report = asyncio.run(run_workload(deployment.access("heavy"), seed, DURATION_S))
        finally:
            stop_file.touch()
        samples, failed_reads = probing.result()
        assert all(map(is_running, deployment.pids.values())), "a process has exited"
        peaks_mb = {name: round(peak_resident_mb(pid)) for name, pid in deployment.pids.items()}
        terms = deployment.terms()

    slowest_s, started_s, slowest_read = max(samples)
    with capsys.disabled():
        print(f"first tenant: {report.results.total()} requests; peak memory in MiB: {peaks_mb}")
        print(f"second tenant: {len(samples)} reads, the slowest in {slowest_s:.2f} s ({slowest_read})")
    print(*sorted(report.results.items()), "Bursts around the start of the slowest read:", sep="\n")
    for burst_s, burst in report.bursts:
        if abs(burst_s - started_s) < MAX_READ_S:
            print(f"{burst_s - started_s:+.2f} s: {burst}")
    violations = [f"{kind} of the first tenant got: {result}" for kind, result in report.unexpected]
    violations += [f"read of the second tenant failed: {failure}" for failure in sorted(failed_reads)]
    for name, peak_mb in peaks_mb.items():
        if peak_mb > BUDGETS_MB[server] + OVERHEAD_MB:
            violations.append(f"{name} used {peak_mb} MiB with a budget of {BUDGETS_MB[server]} MiB")
    if terms != terms_before:
        violations.append(f"an election has occurred: the terms were {terms_before} and are {terms}")
    if slowest_s > MAX_READ_S:
        violations.append(f"a read of the second tenant took {slowest_s:.2f} s")
    assert not violations, "\n".join([f"seed {seed}:", *violations])
