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
from benchmarks.suite.cases import Figures, Row, Take
from benchmarks.systems.base import Contender
from benchmarks.systems.etcd import Etcd, encoded
from benchmarks.systems.nats import Nats, Publisher
from durable_streams_client import Client, Producer
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import Server, resident_mb

STREAM = "bench/cluster"
PIPELINED = 16
SLOW_READERS = 100
T = TypeVar("T")


class At(Server):
    """An adapter that presents one node of a running cluster as a ``Server``."""

    def __init__(self, url: str) -> None:
        http = int(url.rpartition(":")[2])
        self.ports = {"http": http, "ops": http + 3}


def leader_of(cluster: LocalCluster) -> Contender:
    return Contender("ours", "", At(cluster.urls[cluster.names.index(cluster.leader())]), durable=True)


def rows(cluster: LocalCluster, etcd: Etcd | None, files: Contender | None) -> Iterator[Row]:
    """Yield all three-node rows except the producer comparison."""
    contender = leader_of(cluster)
    contender.create(f"{STREAM}0", "text/plain")
    for each in (files,) if files is not None else ():
        workloads.make_streams(each, STREAM, 1)

    def appends(urls: list[str], connections: int, seconds: float) -> Figures:
        before, syncs = contender.tail(f"{STREAM}0"), contender.syncs() or 0
        found = wrk(urls, "append.lua", [f"/v1/stream/{STREAM}", "1"], connections, seconds)
        grown = contender.tail(f"{STREAM}0") - before
        if found["failed"] or grown < found["succeeded"] * workloads.SIZE:
            raise LoadError(
                f"{found['succeeded']:.0f} appends succeeded, {found['failed']:.0f} failed, {grown} bytes stored"
            )
        return found | {"appends_per_sync": found["succeeded"] / max(1, (contender.syncs() or 0) - syncs)}

    def puts(connections: int, seconds: float) -> Figures:
        assert etcd is not None
        before = etcd.revision()
        found = wrk([etcd.url], "put.lua", [encoded(b"bench"), encoded(b"x" * workloads.SIZE)], connections, seconds)
        if found["failed"] or etcd.revision() - before < found["succeeded"]:
            raise LoadError("etcd failed some puts, or stored fewer than it acknowledged")
        return found

    leader = contender.server.url
    for connections, ratios in ((32, {"etcd": 2.0}), (128, {"etcd": 2.5, "files": 12.0})):
        takes: dict[str, Take] = {"ours": partial(appends, [leader], connections)}
        if etcd is not None:
            takes["etcd"] = partial(puts, connections)
        if files is not None and connections == 128:
            takes["files"] = partial(workloads.appends, files, STREAM, 1, connections)
        title = f"3 nodes, to the leader, {connections} connections"
        yield Row(f"4, {connections}", title, "appends/s", takes, ratios)
    spread: dict[str, Take] = {
        "ours": partial(appends, cluster.urls, 128),
        "to the leader": partial(appends, [leader], 128),
    }
    yield Row("5", "3 nodes, spread over all, 128 connections", "appends/s", spread, {"to the leader": 0.8})
    follower = next(url for url in cluster.urls if url != leader)
    write_port, read_port = (int(url.rpartition(":")[2]) for url in (leader, follower))
    take = partial(latency.woken, write_port, read_port, "bench/long-poll")
    title = "append to delivery at a waiting long-poll on a follower, p50"
    yield Row("11, 3 nodes", title, "ms", {"ours": take}, most=4.0)
    yield overload(cluster)


class Producing:
    """Row 6: the SDK's producer compared with NATS JetStream, each on one connection in a dedicated event loop."""

    def __init__(self, cluster: LocalCluster, nats: Nats | None) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._client = Client(cluster.targets)
        self.producer: Producer = self._do(self._begin())
        self.publisher: Publisher | None = self._do(Publisher.leading(nats.ports)) if nats else None

    async def _begin(self) -> Producer:
        await self._client.__aenter__()
        stream = self._client.stream("bench/producer")
        await stream.create(content_type="text/plain")
        return await stream.producer().__aenter__()

    def _do(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def rows(self) -> Iterator[Row]:
        for window in (1, 32, 128, 1000):
            takes: dict[str, Take] = {"ours": partial(self.ours, window)}
            if self.publisher is not None:
                takes["nats"] = partial(self._theirs, window)
            ratios = {"nats": 1.0} if window >= 128 else {}
            yield Row(f"6, {window}", f"SDK producer, 3 nodes, {window} in flight", "records/s", takes, ratios)

    def ours(self, window: int, seconds: float) -> Figures:
        """Measure the SDK's producer with ``window`` records in flight."""
        return {"rate": self._do(produce(self.producer, window, seconds))}

    def _theirs(self, window: int, seconds: float) -> Figures:
        assert self.publisher is not None
        return {"rate": self._do(self.publisher.publish(RECORD, window, seconds))}

    def close(self) -> None:
        """Verify that NATS stored every acknowledged record, then close the clients and the event loop."""
        if self.publisher is not None:
            self._do(self.publisher.check())
        self._do(self.producer.aclose())
        self._do(self._client.aclose())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()


def overload(cluster: LocalCluster) -> Row:
    """Return row 12: four times the connections that saturate the leader, with pipelining and stalled readers."""

    def take(seconds: float) -> Figures:
        contender = leader_of(cluster)
        contender.create("bench/overload", "text/plain")
        url, port, pid = contender.server.url, contender.server.ports["http"], cluster.pids[cluster.leader()]
        words = ["/v1/stream/bench/overload"]
        peak = wrk([url], "overload.lua", [*words, "1"], 128, seconds)["rate"]
        term, before, most = _term(cluster), resident_mb(pid), [0.0]
        stop = threading.Event()

        def watch() -> None:
            while not stop.wait(0.1):
                most.append(resident_mb(pid))

        readers = [workloads.open_slow_reader(port, "bench/overload") for _ in range(SLOW_READERS)]
        watching = threading.Thread(target=watch)
        watching.start()
        try:
            found = wrk([url], "overload.lua", [*words, str(PIPELINED)], 512, seconds)
        finally:
            stop.set()
            watching.join()
            for reader in readers:
                reader.close()
        if _term(cluster) != term:
            raise LoadError("an election occurred under load")
        return found | {"rate": 100 * found["rate"] / peak, "growth_mib": max(most) - before}

    title = "512 connections x 16 appends in flight, 100 stalled readers: % of peak throughput"
    return Row("12", title, "%", {"ours": take}, least=80.0)


def _term(cluster: LocalCluster) -> int:
    """Return the median of the terms that the nodes' readiness endpoints report."""
    terms = []
    for url in cluster.urls:
        port = int(url.rpartition(":")[2]) + 3
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz?verbose", timeout=10) as answer:
            terms += [int(found) for found in re.findall(r"term (\d+)", answer.read().decode())]
    return int(statistics.median(terms))
