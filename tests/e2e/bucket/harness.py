"""Helpers that write data, wait until it is in the bucket, and read a node's metrics."""

import re
import uuid
from collections.abc import Collection, Mapping
from pathlib import Path
from random import Random

import httpx

from durable_streams_cluster.streams.packing import MIN_PACK_BYTES
from tests.robustness.chaos.cluster import Node
from tests.support.server_process import ROOT, Server, wait_until

BINARY = {"content-type": "application/octet-stream"}
FAST_SWEEPS = {"pack_after": "1s", "erase_within": "8s"}
"""Settings with which the leader sweeps about once per second, and deletes a retired object after two seconds."""


def create_eager_node(folder: Path, name: str, interval_s: float, awaited_rounds: int, **settings: str) -> Node:
    """Return a node that runs ``eager_node``."""
    node = Node(folder / name, name)
    node.settings = settings
    node.module = ("tests.e2e.bucket.eager_node", str(interval_s), str(awaited_rounds))
    node.extra_env = {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}
    return node


def read_metric(server: Server, name: str, label: str = "") -> float:
    """Return the sum of a metric's samples whose labels contain ``label``."""
    text = httpx.get(f"{server.ops_url}/metrics").text
    samples = re.findall(rf"^durable_streams_{name}(\{{.*\}})? (\S+)$", text, re.MULTILINE)
    assert samples, f"the node has no metric {name}"
    return sum(float(value) for labels, value in samples if label in labels)


def count_requests(server: Server, operation: str) -> int:
    """Return the number of a node's requests to the bucket. The access check at startup makes one of each kind."""
    return int(read_metric(server, "bucket_requests_total", f'operation="{operation}"'))


def count_uploaded_bytes(servers: Collection[Server]) -> int:
    return int(sum(read_metric(server, "bucket_uploaded_bytes_total") for server in servers))


def wait_until_offloaded(servers: Collection[Server], total_bytes: int) -> None:
    """Wait until the members of a shard have uploaded ``total_bytes``, and have deleted the local copy of that data."""
    wait_until(lambda: count_uploaded_bytes(servers) >= total_bytes, "the data was not uploaded")
    # The leader starts an upload only after it has applied the extents of the previous object.
    uploaded_bytes = count_uploaded_bytes(servers)
    marker = next(iter(servers)).stream(f"markers/{uuid.uuid4()}")
    wait_until(lambda: httpx.put(marker, content=bytes(MIN_PACK_BYTES)).is_success, "the marker was rejected")
    wait_until(lambda: count_uploaded_bytes(servers) > uploaded_bytes, "the marker was not uploaded")
    httpx.delete(marker).raise_for_status()


def write_cold_streams(servers: Collection[Server], *paths: str) -> dict[str, bytes]:
    """Write incompressible streams of two blocks each, wait until they are in the bucket, and return their content."""
    server = next(iter(servers))
    uploaded_bytes = count_uploaded_bytes(servers)
    streams = {}
    with httpx.Client(headers=BINARY) as client:
        for path in paths:
            rng = Random(path)
            appends = [rng.randbytes(100_000) for _ in range(4)]
            client.put(server.stream(path)).raise_for_status()
            for body in appends:
                client.post(server.stream(path), content=body).raise_for_status()
            streams[path] = b"".join(appends)
    wait_until_offloaded(servers, uploaded_bytes + sum(map(len, streams.values())))
    return streams


def assert_serves(server: Server, streams: Mapping[str, bytes]) -> None:
    for path, content in streams.items():
        is_equal = httpx.get(server.stream(path)).raise_for_status().content == content
        assert is_equal, f"{path} has changed"


def list_files(directory: Path) -> set[Path]:
    """Return the objects of a directory bucket. A node may delete some meanwhile."""
    return set(directory.glob("objects-*/*"))
