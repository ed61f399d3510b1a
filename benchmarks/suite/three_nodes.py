"""The three-node rows (4-6, 11, 12), which compare this server with etcd, NATS and the file-backed reference."""

import asyncio
import re
import statistics
import threading
import urllib.request
from collections.abc import Coroutine, Iterator
from functools import partial
from typing import Any, TypeVar

from benchmarks.loadgen import latency, workloads
from benchmarks.loadgen.producer import RECORD, produce
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.suite.cases import Measurement, Row, Trial
from benchmarks.systems.base import SystemUnderTest
from benchmarks.systems.etcd import Etcd, to_base64
from benchmarks.systems.nats import Nats, Publisher
from durable_streams_client import Client, Producer
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import Server, resident_mb

STREAM = "bench/cluster"
PIPELINE_DEPTH = 16
SLOW_READERS = 100
T = TypeVar("T")


class ClusterNode(Server):
    """An adapter that presents one node of a running cluster as a ``Server``."""

    def __init__(self, url: str) -> None:
        http = int(url.rpartition(":")[2])
        self.ports = {"http": http, "ops": http + 3}


def leader_system(cluster: LocalCluster) -> SystemUnderTest:
    return SystemUnderTest("ours", ClusterNode(cluster.urls[cluster.names.index(cluster.leader())]))


def rows(cluster: LocalCluster, etcd: Etcd | None, files: SystemUnderTest | None) -> Iterator[Row]:
    """Yield all three-node rows except the producer comparison."""
    system = leader_system(cluster)
    system.create(f"{STREAM}0", "text/plain")
    for reference in (files,) if files is not None else ():
        workloads.create_streams(reference, STREAM, 1)

    def appends(urls: list[str], connections: int, seconds: float) -> Measurement:
        before, syncs = system.tail_position(f"{STREAM}0"), system.fsync_count() or 0
        result = wrk(urls, "append.lua", [f"/v1/stream/{STREAM}", "1"], connections, seconds)
        added_bytes = system.tail_position(f"{STREAM}0") - before
        if result["failed"] or added_bytes < result["succeeded"] * workloads.RECORD_BYTES:
            raise LoadError(
                f"{result['succeeded']:.0f} appends succeeded, {result['failed']:.0f} failed, "
                f"{added_bytes} bytes stored"
            )
        return result | {"appends_per_sync": result["succeeded"] / max(1, (system.fsync_count() or 0) - syncs)}

    def puts(connections: int, seconds: float) -> Measurement:
        assert etcd is not None
        before = etcd.revision()
        result = wrk(
            [etcd.url], "put.lua", [to_base64(b"bench"), to_base64(b"x" * workloads.RECORD_BYTES)], connections, seconds
        )
        if result["failed"] or etcd.revision() - before < result["succeeded"]:
            raise LoadError("etcd failed some puts, or stored fewer than it acknowledged")
        return result

    leader = system.server.url
    for connections, min_ratios in ((32, {"etcd": 2.0}), (128, {"etcd": 2.5, "files": 12.0})):
        trials: dict[str, Trial] = {"ours": partial(appends, [leader], connections)}
        if etcd is not None:
            trials["etcd"] = partial(puts, connections)
        if files is not None and connections == 128:
            trials["files"] = partial(workloads.run_appends, files, STREAM, 1, connections)
        title = f"3 nodes, to the leader, {connections} connections"
        yield Row(f"4, {connections}", title, "appends/s", trials, min_ratios)
    spread_trials: dict[str, Trial] = {
        "ours": partial(appends, cluster.urls, 128),
        "to the leader": partial(appends, [leader], 128),
    }
    yield Row("5", "3 nodes, spread over all, 128 connections", "appends/s", spread_trials, {"to the leader": 0.8})
    follower = next(url for url in cluster.urls if url != leader)
    write_port, read_port = (int(url.rpartition(":")[2]) for url in (leader, follower))
    trial = partial(latency.long_poll_latency, write_port, read_port, "bench/long-poll")
    title = "append to delivery at a waiting long-poll on a follower, p50"
    yield Row("11, 3 nodes", title, "ms", {"ours": trial}, max_value=4.0)
    yield overload_row(cluster)


class ProducerBenchmark:
    """Row 6: the SDK's producer compared with NATS JetStream, each on one connection in a dedicated event loop."""

    def __init__(self, cluster: LocalCluster, nats: Nats | None) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._client = Client(cluster.targets)
        self.producer: Producer = self._run(self._open_producer())
        self.publisher: Publisher | None = self._run(Publisher.connect_to_leader(nats.ports)) if nats else None

    async def _open_producer(self) -> Producer:
        await self._client.__aenter__()
        stream = self._client.stream("bench/producer")
        await stream.create(content_type="text/plain")
        return await stream.producer().__aenter__()

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def rows(self) -> Iterator[Row]:
        for window in (1, 32, 128, 1000):
            trials: dict[str, Trial] = {"ours": partial(self.run_sdk, window)}
            if self.publisher is not None:
                trials["nats"] = partial(self._run_nats, window)
            min_ratios = {"nats": 1.0} if window >= 128 else {}
            yield Row(f"6, {window}", f"SDK producer, 3 nodes, {window} in flight", "records/s", trials, min_ratios)

    def run_sdk(self, window: int, seconds: float) -> Measurement:
        """Measure the SDK's producer with ``window`` records in flight."""
        return {"rate": self._run(produce(self.producer, window, seconds))}

    def _run_nats(self, window: int, seconds: float) -> Measurement:
        assert self.publisher is not None
        return {"rate": self._run(self.publisher.publish(RECORD, window, seconds))}

    def close(self) -> None:
        """Verify that NATS stored every acknowledged record, then close the clients and the event loop."""
        if self.publisher is not None:
            self._run(self.publisher.verify_and_close())
        self._run(self.producer.aclose())
        self._run(self._client.aclose())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()


def overload_row(cluster: LocalCluster) -> Row:
    """Return row 12: four times the connections that saturate the leader, with pipelining and stalled readers."""

    def trial(seconds: float) -> Measurement:
        system = leader_system(cluster)
        system.create("bench/overload", "text/plain")
        url, port, pid = system.server.url, system.server.ports["http"], cluster.pids[cluster.leader()]
        script_args = ["/v1/stream/bench/overload"]
        peak = wrk([url], "overload.lua", [*script_args, "1"], 128, seconds)["rate"]
        term, baseline_mib, samples_mib = _current_term(cluster), resident_mb(pid), [0.0]
        stop = threading.Event()

        def sample_memory() -> None:
            while not stop.wait(0.1):
                samples_mib.append(resident_mb(pid))

        readers = [workloads.open_slow_reader(port, "bench/overload") for _ in range(SLOW_READERS)]
        sampler = threading.Thread(target=sample_memory)
        sampler.start()
        try:
            result = wrk([url], "overload.lua", [*script_args, str(PIPELINE_DEPTH)], 512, seconds)
        finally:
            stop.set()
            sampler.join()
            for reader in readers:
                reader.close()
        if _current_term(cluster) != term:
            raise LoadError("an election occurred under load")
        return result | {"rate": 100 * result["rate"] / peak, "growth_mib": max(samples_mib) - baseline_mib}

    title = "512 connections x 16 appends in flight, 100 stalled readers: % of peak throughput"
    return Row("12", title, "%", {"ours": trial}, min_value=80.0)


def _current_term(cluster: LocalCluster) -> int:
    """Return the median of the terms that the nodes' readiness endpoints report."""
    terms = []
    for url in cluster.urls:
        port = int(url.rpartition(":")[2]) + 3
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz?verbose", timeout=10) as response:
            terms += [int(term) for term in re.findall(r"term (\d+)", response.read().decode())]
    return int(statistics.median(terms))
