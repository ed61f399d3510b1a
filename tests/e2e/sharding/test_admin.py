"""The ``admin`` commands, the admin API and the metrics of a sharded deployment."""

import contextlib
import io
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from durable_streams_client.cli import main as command
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, running, wait_until

pytestmark = pytest.mark.nightly(part="sharding")

TEXT = {"content-type": "text/plain"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with running_cluster(shards=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def gateway(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayServer]:
    gateway = GatewayServer(tmp_path_factory.mktemp("gateway"), cluster.targets)
    gateway.arguments = ["--grpc", f"{LOOPBACK}:{gateway.ports['grpc']}"]
    with running(gateway):
        yield gateway


@pytest.fixture
def http() -> Iterator[httpx.Client]:
    with httpx.Client(timeout=30, trust_env=False) as client:
        yield client


@pytest.fixture(autouse=True)
def _wait_until_healthy(cluster: LocalCluster) -> None:
    def is_healthy() -> bool:
        targets = [cluster.address(name, "grpc", 0) for name in cluster.names]
        return all(shard["state"] == "healthy" for target in targets for shard in status(target)["shards"])

    wait_until(is_healthy, "the shards are not healthy")


def admin(target: str, *argv: str) -> tuple[int, str, str]:
    """Run an admin command, and return its exit code, standard output and standard error."""
    out = io.StringIO()
    err = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = command.main(["admin", *argv, "--target", target], {})
    return code, out.getvalue(), err.getvalue()


def status(target: str, *argv: str) -> Any:
    return json.loads(admin(target, "status", "-o", "json", *argv)[1])


def total(http: httpx.Client, addresses: list[str], name: str, **labels: str) -> float:
    """Return the sum of a metric's series with the given labels, over the given ops listeners."""
    return sum(
        sample.value
        for address in addresses
        for family in text_string_to_metric_families(http.get(f"http://{address}/metrics").text)
        for sample in family.samples
        if sample.name == f"durable_streams_{name}" and labels.items() <= sample.labels.items()
    )


def test_every_process_reports_all_shards(cluster: LocalCluster, gateway: GatewayServer, http: httpx.Client) -> None:
    before = [shard["streams"] for shard in status(cluster.targets[0])["shards"]]
    http.put(f"{cluster.url}/v1/stream/{cluster.path_on(1, 'counted')}").raise_for_status()
    for target in (*(cluster.address("n2", "grpc", shard) for shard in (0, 1)), f"{LOOPBACK}:{gateway.ports['grpc']}"):
        shards = status(target)["shards"]
        assert [shard["streams"] for shard in shards] == [before[0], before[1] + 1]
        for number, shard in enumerate(shards):
            peers = [cluster.address(name, "peer", number) for name in cluster.names]
            assert [member["address"] for member in shard["members"]] == peers
    for url in (cluster.url, gateway.url):
        document = http.get(f"{url}/v1/admin/status").json()
        assert [(shard["id"], shard["leaderConfirmed"]) for shard in document["shards"]] == [(0, True), (1, True)]
        assert [shard["writeMode"] for shard in document["shards"]] == ["writable"] * 2
        assert document["unusedPrefixes"] == []
        assert len({node["traffic"]["runId"] for node in document["nodes"]}) == 6


def test_change_requires_a_shard(cluster: LocalCluster, gateway: GatewayServer, http: httpx.Client) -> None:
    for argv in (["transfer"], ["remove", "n3"], ["promote", "n3"], ["add", "n4=127.0.0.1:1"]):
        code, _, error = admin(cluster.targets[0], *argv)
        assert (code, "--shard" in error) == (1, True), error
    assert "between 0 and 1, not 2" in admin(cluster.targets[0], "status", "--shard", "2")[2]
    for url in (cluster.url, gateway.url):
        response = http.post(f"{url}/v1/admin/transfer-leadership", json={})
        assert (response.status_code, response.json()["error"]["field"]) == (400, "shard")


def test_transfers_leadership_through_another_shard(cluster: LocalCluster) -> None:
    target = cluster.address("n1", "grpc", 0)
    transferee = next(name for name in cluster.names if name != cluster.leader(1))
    code, output, error = admin(target, "transfer", transferee, "--shard", "1")
    assert (code, output.partition(" in term")[0]) == (0, f"{transferee} is the leader of shard 1"), error


def test_support_bundle_has_every_process(cluster: LocalCluster, tmp_path: Path) -> None:
    _, output, _ = admin(cluster.targets[0], "doctor", "-o", "json", "--file", str(tmp_path / "bundle.tar.gz"))
    assert list(json.loads(output)["nodes"]) == [f"{name}-shard-{shard}" for name in cluster.names for shard in (0, 1)]


def test_nodes_count_routed_traffic_once(cluster: LocalCluster, gateway: GatewayServer, http: httpx.Client) -> None:
    nodes = [cluster.address(name, "ops", shard) for name in cluster.names for shard in (0, 1)]
    names = ("appends_total", "append_bytes_total", "read_bytes_total")
    before = [total(http, nodes, name) for name in names]
    # One connection reaches one process, which must route the requests for one of the two shards.
    for base, prefix in ((cluster.url, "direct"), (gateway.url, "proxied")):
        for shard in (0, 1):
            url = f"{base}/v1/stream/{cluster.path_on(shard, prefix)}"
            http.put(url, headers=TEXT).raise_for_status()
            http.post(url, headers=TEXT, content="12345").raise_for_status()
            assert http.get(url).text == "12345"
    assert [total(http, nodes, name) - old for name, old in zip(names, before, strict=True)] == [4, 20, 20]
    assert total(http, nodes, "routed_requests_total", kind="write") >= 2
    assert total(http, nodes, "raft_is_voter", shard="1") == 3
    assert total(http, nodes, "grpc_call_seconds_count", method="Link") == 2


def test_reports_hung_shard_and_the_others(cluster: LocalCluster, gateway: GatewayServer, http: httpx.Client) -> None:
    target = cluster.address("n1", "grpc", 0)
    pids = cluster.shard_pids(1)
    observers = [cluster.address("n1", "ops", 0), f"{LOOPBACK}:{gateway.ports['ops']}"]
    try:
        for name in ("n2", "n3"):
            os.kill(pids[name], signal.SIGSTOP)
        assert [shard["state"] for shard in status(target)["shards"]] == ["healthy", "unavailable"]
        wait_until(
            lambda: total(http, observers, "shard_reachable", target_shard="1") == 0, "shard 1 is still reachable"
        )
        assert total(http, observers, "shard_reachable", target_shard="0") == 1
        code, output, error = admin(target, "status")
        assert (code, "no confirmed leader: shard 1." in error) == (1, True)
        assert "1 of 2 shards available" in output
        assert "n2 of shard 1 is unreachable" in output
        assert [member["reachable"] for member in status(target, "--shard", "1")["members"]] == [True, False, False]
        assert admin(target, "status", "--shard", "0")[0] == 0
        assert "nothing was changed" in admin(target, "transfer", "--shard", "1", "--timeout", "1s")[2]
        shards = http.get(f"{gateway.url}/v1/admin/status").json()["shards"]
        assert [shard["leaderConfirmed"] for shard in shards] == [True, False]
    finally:
        for pid in pids.values():
            os.kill(pid, signal.SIGCONT)


def test_removes_member_of_one_shard_only() -> None:
    with running_cluster(shards=2) as cluster:
        target = cluster.address("n1", "grpc", 0)
        code, output, error = admin(target, "remove", "n2", "--shard", "1")
        assert (code, output.partition(".")[0]) == (0, "n2 was removed from shard 1"), error

        def list_members() -> list[list[str]]:
            shards = json.loads(admin(target, "members", "-o", "json")[1])["shards"]
            return [[member["node"] for member in shard["members"]] for shard in shards]

        wait_until(lambda: list_members() == [["n1", "n2", "n3"], ["n1", "n3"]], lambda: str(list_members()))


def test_drains_and_removes_host_on_all_shards() -> None:
    with running_cluster(shards=2) as cluster:
        target = cluster.address("n1", "grpc", 0)

        def change(*argv: str) -> Any:
            code, output, error = admin(target, *argv, "--shard", "all", "-o", "json")
            assert code == 0, output + error
            return json.loads(output)["shards"]

        assert len(change("promote", "n2")) == 2
        assert [shard["leader"] for shard in change("transfer", "n2")] == ["n2", "n2"]
        assert "n2" not in [shard["leader"] for shard in change("transfer", "--from", "n2")]
        for _ in range(2):
            members = [[member["node"] for member in shard["members"]] for shard in change("remove", "n2")]
            assert members == [["n1", "n3"]] * 2
