"""The objects that the chart renders for several shards."""

import pytest

from tests.helm.rendering import CHART, Object, find_all, find_one, render
from tests.helm.test_chart import load_node_config

pytestmark = pytest.mark.integration

NAME = "rel-durable-streams"
SHARDS = [NAME, f"{NAME}-s1"]
VALUES = CHART / "ci" / "sharded-values.yaml"


def selected_shards(objects: list[Object], selector: dict[str, str]) -> list[str]:
    """Return the names of the StatefulSets whose pods match ``selector``."""
    return [
        manifest["metadata"]["name"]
        for manifest in find_all(objects, "StatefulSet")
        if selector.items() <= manifest["spec"]["template"]["metadata"]["labels"].items()
    ]


@pytest.mark.parametrize("name", SHARDS)
def test_disruption_budget_and_placement_cover_one_shard(name: str) -> None:
    objects = render(values=VALUES)
    nodes = find_one(objects, "StatefulSet", name)["spec"]
    pod = nodes["template"]["spec"]
    for selector in (
        nodes["selector"],
        find_one(objects, "PodDisruptionBudget", name)["spec"]["selector"],
        pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"],
        pod["topologySpreadConstraints"][0]["labelSelector"],
    ):
        assert selected_shards(objects, selector["matchLabels"]) == [name]


def test_services_and_peer_port_cover_all_shards() -> None:
    objects = render(values=VALUES, settings={"metrics.serviceMonitor.enabled": "true"})
    policy = find_one(objects, "NetworkPolicy", f"{NAME}-nodes")["spec"]
    (peer_rule,) = (rule for rule in policy["ingress"] if rule["ports"] == [{"port": "peer"}])
    for selector in (
        *(find_one(objects, "Service", f"{NAME}{suffix}")["spec"]["selector"] for suffix in ("", "-nodes", "-ops")),
        policy["podSelector"]["matchLabels"],
        peer_rule["from"][0]["podSelector"]["matchLabels"],
    ):
        assert selected_shards(objects, selector) == SHARDS


def test_shards_bootstrap_separately_and_find_shard_zero() -> None:
    objects = render(values=VALUES)
    first, second = (load_node_config(objects, manifest) for manifest in find_all(objects, "StatefulSet"))
    assert [member.node for member in second.initial_cluster] == [f"{NAME}-s1-{ordinal}" for ordinal in range(3)]
    assert second.directory == tuple(member.peer for member in first.initial_cluster)
    # One wildcard name in the certificate must cover the nodes of all shards.
    assert second.advertise == f"{NAME}-s1-0.{first.advertise.partition('.')[2]}"


def test_pods_on_one_host_report_the_same_machine() -> None:
    objects = render(values=VALUES)
    machines = {load_node_config(objects, manifest).machine for manifest in find_all(objects, "StatefulSet")}
    assert machines == {"worker-1.example.com"}


def test_scale_up_restarts_no_shard() -> None:
    def pods(replicas: str) -> list[object]:
        objects = render(values=VALUES, settings={"nodes.replicas": replicas})
        return [manifest["spec"]["template"] for manifest in find_all(objects, "StatefulSet")]

    assert pods("3") == pods("5")


def test_each_shard_is_restored_into_the_claim_of_its_first_node() -> None:
    objects = render(values=VALUES)
    for shard, name in enumerate(SHARDS):
        pod = find_one(objects, "Job", f"{name}-restore")["spec"]["template"]["spec"]
        assert f"--node {name}-0 --shards 2 --shard {shard}" in pod["containers"][0]["args"][0]
        assert {"name": "data", "persistentVolumeClaim": {"claimName": f"data-x2-{name}-0"}} in pod["volumes"]
        (template,) = find_one(objects, "StatefulSet", name)["spec"]["volumeClaimTemplates"]
        claim = find_one(objects, "PersistentVolumeClaim", f"data-x2-{name}-0")
        assert claim["metadata"]["labels"] == template["metadata"]["labels"]


def test_longest_names_fit_the_largest_shard_count() -> None:
    objects = render(settings={"shards": "256"}, release="a" * 53)
    names = {manifest["metadata"]["name"] for manifest in find_all(objects, "StatefulSet")}
    assert (len(names), max(map(len, names))) == (256, 52)


def test_gateway_grpc_port_is_reachable() -> None:
    objects = render(values=VALUES)
    name = f"{NAME}-gateway"
    (container,) = find_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert 'grpc = "0.0.0.0:4538"' in find_one(objects, "ConfigMap", name)["data"]["durable-streams.toml"]
    assert {"name": "grpc", "containerPort": 4538} in container["ports"]
    assert "grpc" in [port["targetPort"] for port in find_one(objects, "Service", name)["spec"]["ports"]]
    backend = {"podSelector": {"matchLabels": {"app": "backend"}}}
    assert {"ports": [{"port": "grpc"}], "from": [backend]} in find_one(objects, "NetworkPolicy", name)["spec"][
        "ingress"
    ]
