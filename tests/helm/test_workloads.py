"""Properties that hold for every workload of the chart: extension points, keys, identities and network access."""

import itertools
import json
from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import pytest

from tests.helm.rendering import Object, find_all, find_one
from tests.helm.workloads import COMPONENTS, NAME, find_pods, mounted_secrets, render_all, secret_variable

pytestmark = pytest.mark.integration

BUCKET_USERS = {"node", "backup", "final-backup", "restore", "debug-0"}
TOKEN = secret_variable("DURABLE_STREAMS_TOKEN", "tokens", "token")
BACKEND = {"podSelector": {"matchLabels": {"app": "backend"}}}
NO_AUTH = {"existingSecret": "", "allowUnauthenticated": True}


def test_every_workload_has_the_extension_points_of_its_component() -> None:
    values: dict[str, Any] = {}
    for key in COMPONENTS.values():
        name = f"extra-{key.lower()}"
        values[key] = {
            "extraVolumes": [{"name": name, "emptyDir": {}}],
            "extraVolumeMounts": [{"name": name, "mountPath": "/extra"}],
            "initContainers": [{"name": name, "image": "busybox"}],
            "extraEnv": [{"name": "EXTRA", "value": name}],
            "podLabels": {"extra": name},
            "podAnnotations": {"extra": name},
        }
    values["backup"]["jobAnnotations"] = {"job": "yes"}
    objects = render_all(values)
    pods = find_pods(objects)
    assert pods.keys() == COMPONENTS.keys()
    for workload, pod in pods.items():
        expected = values[COMPONENTS[workload]]
        (container,) = pod["spec"]["containers"]
        assert pod["spec"]["initContainers"] == expected["initContainers"], workload
        assert pod["spec"]["volumes"][-1:] == expected["extraVolumes"], workload
        assert container["volumeMounts"][-1:] == expected["extraVolumeMounts"], workload
        assert container["env"][-1:] == expected["extraEnv"], workload
        assert pod["metadata"]["labels"].items() > expected["podLabels"].items(), workload
        assert pod["metadata"]["annotations"].items() >= expected["podAnnotations"].items(), workload
    cron_job = find_one(objects, "CronJob")
    for job in (cron_job, cron_job["spec"]["jobTemplate"], *find_all(objects, "Job")):
        assert job["metadata"]["annotations"] == {"job": "yes"}
    for manifest in objects:
        kubernetes_validate.validate(manifest, "1.27.0", strict=True)


def find_selectors(node: object) -> Iterator[object]:
    """Yield every selector and claim template in a manifest."""
    if isinstance(node, list):
        for item in node:
            yield from find_selectors(item)
    elif isinstance(node, dict):
        for key, value in node.items():
            if key.lower().endswith("selector") or key == "volumeClaimTemplates":
                yield value
            else:
                yield from find_selectors(value)


def test_common_labels_reach_every_object_and_pod_but_no_selector() -> None:
    values = {
        "shards": 2,
        "gateway": {"autoscaling": {"enabled": True}},
        "ingress": {"enabled": True, "hosts": ["a.example"]},
        "httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}]},
        "certificate": {"enabled": True, "dnsNames": ["a.example"], "issuerRef": {"name": "issuer"}},
        "metrics": {name: {"enabled": True} for name in ("serviceMonitor", "prometheusRule", "dashboard")},
    }
    objects = render_all(values | {"commonLabels": {"team": "on"}})
    for manifest in (*objects, *find_pods(objects).values(), find_one(objects, "CronJob")["spec"]["jobTemplate"]):
        assert manifest["metadata"]["labels"]["team"] == "on", manifest["metadata"]
    assert list(find_selectors(objects)) == list(find_selectors(render_all(values)))


@pytest.mark.parametrize(
    ("has_tokens", "is_split", "gateway"),
    list(itertools.product([False, True], [False, True], [{}, {"tls": True}, {"tls": True, "tlsSecret": "web"}])),
)
def test_each_pod_mounts_only_the_keys_that_it_needs(has_tokens: bool, is_split: bool, gateway: Object) -> None:
    env = {"extraEnv": [TOKEN] if has_tokens else []}
    backup = env | ({"split": True, "restore": "20260101T000000Z-1"} if is_split else {})
    values = {"shards": 2, "gateway": gateway | env, "backup": backup, "postgresSync": env, "tests": env}
    server = {"auth": {"*"}, "tls": {"ca.crt", "tls.crt", "tls.key"}}
    client = {"tls": {"ca.crt"}} if has_tokens else {"tls": {"ca.crt"}, "auth": {"auth.toml"}}
    expected = dict.fromkeys(COMPONENTS, client) | {"node": server, "gateway": server, "debug-0": {}}
    if not is_split:
        expected["restore"] = {}
    if gateway != {"tls": True}:
        expected["gateway"] = {"auth": {"*"}, "tls": {"ca.crt"}}
    if "tlsSecret" in gateway:
        expected["gateway"]["web"] = {"tls.crt", "tls.key"}
    for workload, pod in find_pods(render_all(values)).items():
        role = "node" if workload == "s1" else workload.removeprefix("s1-")
        assert mounted_secrets(pod["spec"]) == expected[role], workload


@pytest.mark.parametrize(
    ("backup", "recipients"),
    [
        ({}, BUCKET_USERS),
        ({"repository": "/backups", "existingClaim": "backups"}, {"node", "restore", "debug-0"}),
        ({"extraEnv": [secret_variable("BACKUP_AWS_ACCESS_KEY_ID", "other", "id")]}, {"node", "restore", "debug-0"}),
    ],
)
def test_bucket_credentials_reach_only_pods_that_use_them(backup: Object, recipients: set[str]) -> None:
    objects = render_all({"bucket": {"url": "s3://history/streams", "existingSecret": "s3-keys"}, "backup": backup})
    assert {workload for workload, pod in find_pods(objects).items() if "s3-keys" in json.dumps(pod)} == recipients


@pytest.mark.parametrize("account", [{"annotations": {"role": "history"}}, {"create": False, "name": "existing"}])
def test_only_bucket_users_have_the_cloud_identity_of_the_nodes(account: Object) -> None:
    objects = render_all({"serviceAccount": account, "bucket": {"podLabels": {"identity": "history"}}})
    pods = find_pods(objects)
    for workload, pod in pods.items():
        name = pod["spec"]["serviceAccountName"]
        assert (name == pods["node"]["spec"]["serviceAccountName"]) == (workload in BUCKET_USERS), workload
        assert ("identity" in pod["metadata"]["labels"]) == (workload in BUCKET_USERS), workload
        if workload not in BUCKET_USERS:
            assert "annotations" not in find_one(objects, "ServiceAccount", name)["metadata"]


def is_admitted(policy: Object, port: str, labels: Object) -> bool:
    """Return whether a policy admits a pod of its own namespace to a port."""
    for rule in policy["spec"]["ingress"]:
        if {"port": port} not in rule["ports"]:
            continue
        if not rule.get("from"):
            return True
        if any(peer["podSelector"]["matchLabels"].items() <= labels.items() for peer in rule["from"]):
            return True
    return False


@pytest.mark.parametrize("clients", [[], [BACKEND]])
def test_grpc_ports_admit_only_the_release_and_its_backends(clients: list[Object]) -> None:
    objects = render_all({"gateway": {"grpc": True}, "networkPolicy": {"clients": clients}})
    nodes = find_one(objects, "NetworkPolicy", f"{NAME}-nodes")
    gateways = find_one(objects, "NetworkPolicy", f"{NAME}-gateway")
    for policy, port in ((nodes, "grpc"), (nodes, "http"), (gateways, "grpc")):
        assert not is_admitted(policy, port, {"app": "stranger"})
        assert is_admitted(policy, port, {"app": "backend"}) == bool(clients)
    assert is_admitted(gateways, "http", {"app": "stranger"})
    for workload, pod in find_pods(objects).items():
        assert is_admitted(nodes, "grpc", pod["metadata"]["labels"]), workload


@pytest.mark.parametrize("clients", [[], [BACKEND]])
def test_unauthenticated_gateways_admit_only_the_backends_and_the_test(clients: list[Object]) -> None:
    objects = render_all({"auth": NO_AUTH, "networkPolicy": {"clients": clients}})
    gateways = find_one(objects, "NetworkPolicy", f"{NAME}-gateway")
    assert not is_admitted(gateways, "http", {"app": "stranger"})
    assert is_admitted(gateways, "http", {"app": "backend"}) == bool(clients)
    assert is_admitted(gateways, "http", find_pods(objects)["test"]["metadata"]["labels"])
    assert is_admitted(gateways, "ops", {"app": "prometheus"})


@pytest.mark.parametrize(
    "values",
    [
        {"ingress": {"enabled": True, "hosts": ["streams.example.com"]}},
        {"httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}]}},
        {"gateway": {"service": {"type": "LoadBalancer"}}},
        {"gateway": {"service": {"type": "NodePort"}}},
        {"networkPolicy": {"web": [{"podSelector": {"matchLabels": {"app": "proxy"}}}]}},
    ],
)
def test_exposed_gateways_admit_a_proxy_without_authentication(values: Object) -> None:
    gateways = find_one(render_all({"auth": NO_AUTH, **values}), "NetworkPolicy", f"{NAME}-gateway")
    assert is_admitted(gateways, "http", {"app": "proxy"})
