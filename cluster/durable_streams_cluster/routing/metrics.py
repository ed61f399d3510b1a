"""Prometheus metrics of the links from one process to remote shards."""

from collections.abc import Iterator, Mapping

from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge


def collect_routing_metrics(clients: Mapping[int, ShardClient]) -> Iterator[Metric]:
    """Yield the metrics of the clients, by shard. The label is not ``shard``, which names the process's own shard."""
    by_shard = {str(shard): client for shard, client in clients.items()}
    reachable = {shard: client.is_connected for shard, client in by_shard.items()}
    reachable_help = "1 while this process has a link to a member of the shard that knows a leader."
    yield gauge("shard_reachable", reachable_help, reachable, "target_shard")
    requests = {
        (shard, kind): count
        for shard, client in by_shard.items()
        for kind, count in (("read", client.routed_reads), ("write", client.routed_writes))
    }
    requests_help = "Reads and writes that this process routed to the shard. Cached and shared reads are not counted."
    yield counter("routed_requests", requests_help, requests, "target_shard", "kind")
    pending = {shard: client.pending_writes for shard, client in by_shard.items()}
    pending_help = "Writes that are queued for the shard or in flight to it."
    yield gauge("routed_writes_pending", pending_help, pending, "target_shard")
