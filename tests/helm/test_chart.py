"""The chart renders valid Kubernetes objects, and rejects invalid values with actionable errors."""

import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml
from yamllint import config as yamllint_config
from yamllint import linter

from durable_streams_client.postgres import SyncConfig, TableConfig
from durable_streams_client.postgres.config_file import parse_config
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.config.environment import unknown_env_warnings
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.memory_plan import plan_memory
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.prefix_policies import parse_policies
from tests.helm import tools
from tests.helm.rendering import CHART, MINIMAL_VALUES, HelmError, Object, find_all, find_one, helm, render, to_golden
from tests.helm.workloads import mounted_secrets

pytestmark = pytest.mark.integration

VALUES = sorted((CHART / "ci").glob("*-values.yaml"))
KUBERNETES = ("1.27.0", "1.32.0", "1.37.0")
"""The oldest supported version, one in the middle, and the newest one that has schemas."""
GOLDEN = Path(__file__).parent / "golden"
# Custom resources have no bundled schema, so only the fields that their operators require are checked.
CUSTOM_RESOURCES: dict[str, dict[str, Any]] = {
    "ServiceMonitor": {"required": ["selector", "endpoints"]},
    "PrometheusRule": {"required": ["groups"]},
    "HTTPRoute": {"required": ["parentRefs", "rules"]},
    "Certificate": {"required": ["secretName", "dnsNames", "issuerRef"]},
}
RELEASES = ("n", "on", "1234", "a" * 53, "x-durable-streams", "v1.2")

all_helm_majors = pytest.mark.parametrize(
    "major",
    [
        pytest.param(
            major, marks=() if tools.find(major) or tools.can_fetch() else pytest.mark.skip(tools.missing_reason(major))
        )
        for major in tools.MAJORS
    ],
)
all_values_files = pytest.mark.parametrize("values", VALUES, ids=lambda path: path.name.removesuffix("-values.yaml"))


@all_helm_majors
@all_values_files
def test_passes_helm_lint(major: int, values: Path) -> None:
    assert "0 chart(s) failed" in helm(major, "lint", "--strict", str(CHART), "--values", str(values))


@all_helm_majors
@pytest.mark.parametrize("name", ["single", "sharded"])
def test_matches_golden_files(major: int, name: str, rewrite: bool) -> None:
    """After changing the chart, run with ``--rewrite`` and review the diff."""
    golden_path = GOLDEN / f"{name}.yaml"
    text = to_golden(render(major, CHART / "ci" / f"{name}-values.yaml"))
    if rewrite:
        golden_path.write_text(text)
    assert text == golden_path.read_text()


@pytest.mark.skipif(not (tools.can_fetch() or all(map(tools.find, tools.MAJORS))), reason="needs Helm 3 and Helm 4")
@all_values_files
def test_helm_versions_render_the_same_objects(values: Path) -> None:
    assert len({to_golden(render(major, values)) for major in tools.MAJORS}) == 1


@all_values_files
@pytest.mark.parametrize("version", KUBERNETES)
def test_validates_against_kubernetes_schemas(version: str, values: Path) -> None:
    for manifest in render(values=values, kubernetes=version):
        if manifest["kind"] in CUSTOM_RESOURCES:
            jsonschema.validate(manifest["spec"], CUSTOM_RESOURCES[manifest["kind"]])
        else:
            kubernetes_validate.validate(manifest, version, strict=True)


@pytest.mark.parametrize("release", RELEASES)
def test_unusual_release_names_render_valid_objects(release: str) -> None:
    """Unquoted, ``on`` and ``n`` are YAML booleans and ``1234`` is a number."""
    for values in VALUES:
        for manifest in render(values=values, release=release, namespace="on"):
            if manifest["kind"] not in CUSTOM_RESOURCES:
                kubernetes_validate.validate(manifest, KUBERNETES[-1], strict=True)
            name = manifest["metadata"]["name"]
            assert re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", name), name
            for label, value in manifest["metadata"].get("labels", {}).items():
                assert isinstance(value, str), label
                assert re.fullmatch(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?", value), label
            if manifest["kind"] == "StatefulSet":
                assert len(name) <= 52, "the pods' revision label adds a ten-character hash to the name"


def test_object_names_are_unique() -> None:
    for values in VALUES:
        names = [(manifest["kind"], manifest["metadata"]["name"]) for manifest in render(values=values)]
        assert len(set(names)) == len(names)


def test_selectors_match_only_their_own_pods() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    pods = {
        manifest["metadata"]["labels"]["app.kubernetes.io/component"]: manifest["spec"]["template"]["metadata"][
            "labels"
        ]
        for manifest in objects
        if manifest["kind"] in ("StatefulSet", "Deployment")
    }
    pods["test"] = find_one(objects, "Pod")["metadata"]["labels"]

    def selected(selector: dict[str, str]) -> set[str]:
        return {name for name, labels in pods.items() if selector.items() <= labels.items()}

    for manifest in objects:
        component = manifest["metadata"].get("labels", {}).get("app.kubernetes.io/component", "")
        match manifest["kind"], manifest["metadata"]["name"]:
            case "Service", str(name) if name.endswith("-ops"):
                assert selected(manifest["spec"]["selector"]) == {"node", "gateway", "postgres-sync"}
            case "Service", _:
                assert selected(manifest["spec"]["selector"]) == {component}
            case "StatefulSet" | "Deployment" | "PodDisruptionBudget", _:
                assert selected(manifest["spec"]["selector"]["matchLabels"]) == {component}
            case "NetworkPolicy", _:
                assert selected(manifest["spec"]["podSelector"]["matchLabels"]) == {component}
            case _:
                pass


def test_named_ports_exist() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    containers = {
        manifest["metadata"]["labels"]["app.kubernetes.io/component"]: manifest["spec"]["template"]["spec"][
            "containers"
        ][0]
        for manifest in objects
        if manifest["kind"] in ("StatefulSet", "Deployment")
    }
    ports = {name: {port["name"] for port in container["ports"]} for name, container in containers.items()}
    for name, container in containers.items():
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            assert container[probe]["httpGet"]["port"] in ports[name]
    for manifest in objects:
        if manifest["kind"] == "Service":
            component = manifest["metadata"]["labels"]["app.kubernetes.io/component"]
            declared = set.intersection(*ports.values()) if component == "ops" else ports[component]
            assert {port["targetPort"] for port in manifest["spec"]["ports"]} <= declared


def test_rendered_configs_load() -> None:
    for values in VALUES:
        objects = render(values=values)
        stateful_sets = find_all(objects, "StatefulSet")
        for shard, stateful_set in enumerate(stateful_sets):
            config = load_node_config(objects, stateful_set)
            assert all(warning.startswith("cors-origins: ") for warning in config.warnings)
            assert len(config.initial_cluster) == stateful_set["spec"]["replicas"]
            assert (config.shards, config.shard, config.is_supervisor) == (len(stateful_sets), shard, False)
        gateways = [
            manifest
            for manifest in objects
            if manifest["kind"] == "ConfigMap" and "gateway" in manifest["metadata"]["name"]
        ]
        for manifest in gateways:
            gateway = GatewayConfig.load({}, secret_environment(objects), manifest["data"]["durable-streams.toml"])
            assert all(warning.startswith("cors-origins: ") for warning in gateway.warnings)


def test_memory_limits_cover_the_ceiling() -> None:
    for values in VALUES:
        objects = render(values=values)
        for stateful_set in find_all(objects, "StatefulSet"):
            config = load_node_config(objects, stateful_set)
            assert plan_memory(config).ceiling_bytes <= memory_limit_bytes(stateful_set), values
        for deployment in find_all(objects, "Deployment"):
            if "gateway" in (name := deployment["metadata"]["name"]):
                file_text = find_one(objects, "ConfigMap", name)["data"]["durable-streams.toml"]
                gateway = GatewayConfig.load({}, secret_environment(objects), file_text)
                assert plan_memory(gateway).ceiling_bytes <= memory_limit_bytes(deployment), values


def memory_limit_bytes(workload: Object) -> int:
    quantity = workload["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    return int(quantity[:-2]) * {"Mi": 1 << 20, "Gi": 1 << 30}[quantity[-2:]]


def test_renders_numbers_as_toml_integers(tmp_path: Path) -> None:
    config = {"max-connections": 20000, "prefixes": {"logs/": {"max-bytes": 10_000_000, "event-offsets": False}}}
    values = tmp_path / "values.yaml"
    values.write_text(yaml.safe_dump(yaml.safe_load(VALUES[0].read_text()) | {"nodes": {"config": config}}))
    objects = render(values=values)
    loaded = load_node_config(objects, find_all(objects, "StatefulSet")[0])
    assert loaded.limits.max_connections == 20000
    assert loaded.policies == parse_policies("logs/ max-bytes=10000000 event-offsets=off")


def test_postgres_connector_loads_its_config_and_can_reach_the_nodes() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    name = f"{find_one(objects, 'StatefulSet')['metadata']['name']}-postgres-sync"
    config = SyncConfig(dsn="", **parse_config(find_one(objects, "ConfigMap", name)["data"]["postgres.toml"]))
    assert config.tables[0] == TableConfig("public.todos", ["id", "title", "state"], "state <> 'archived'")
    assert config.tables[1] == TableConfig("public.users", stream="org/{org_id}/db")
    assert not config.compact
    labels = find_one(objects, "Deployment", name)["spec"]["selector"]
    policy = find_one(objects, "NetworkPolicy", name.replace("postgres-sync", "nodes"))
    (rule,) = (rule for rule in policy["spec"]["ingress"] if {"port": "grpc"} in rule["ports"])
    assert {"podSelector": labels} in rule["from"]


def test_unready_postgres_connector_is_scraped_and_does_not_block_a_rollout() -> None:
    objects = render(values=CHART / "ci" / "secure-values.yaml")
    deployment = find_one(objects, "Deployment", "rel-durable-streams-postgres-sync")["spec"]
    assert deployment["strategy"] == {"type": "Recreate"}
    (container,) = deployment["template"]["spec"]["containers"]
    assert {container[probe]["httpGet"]["path"] for probe in ("startupProbe", "livenessProbe")} == {"/livez"}
    service = find_one(objects, "Service", "rel-durable-streams-ops")["spec"]
    assert service["publishNotReadyAddresses"]
    assert service["selector"].items() <= deployment["template"]["metadata"]["labels"].items()


def test_postgres_connector_reads_its_secrets_and_mints_a_token_for_its_streams_only() -> None:
    objects = render(values=CHART / "ci" / "secure-values.yaml")
    pod = find_one(objects, "Deployment", "rel-durable-streams-postgres-sync")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {variable["name"]: variable.get("value") or variable["valueFrom"] for variable in container["env"]}
    assert variables["DURABLE_STREAMS_POSTGRES_DSN"] == {"secretKeyRef": {"name": "app-database", "key": "dsn"}}
    paths = ["app/db", "app/db/", "shared/price list", "org/", "team/"]
    for operation in ("create", "read", "append", "delete"):
        assert re.findall(rf"--{operation}='([^']+)'", container["args"][0]) == paths
    assert re.findall(r"--list='([^']+)'", container["args"][0]) == ["app/db/", "org/", "team/"]
    assert set(mounted_secrets(pod)) == {"streams-auth", "streams-tls", "app-database-ca"}


def test_ingress_and_route_lead_to_the_gateways() -> None:
    ingress = find_one(render(values=CHART / "ci" / "ha-values.yaml"), "Ingress")["spec"]
    backends = {rule["host"]: rule["http"]["paths"][0]["backend"]["service"]["name"] for rule in ingress["rules"]}
    assert backends == dict.fromkeys(["streams.example.com", "rel.example.com"], "rel-durable-streams-gateway")
    assert ingress["tls"] == [{"hosts": ["streams.example.com"], "secretName": "streams-tls"}]
    (rule,) = find_one(render(values=CHART / "ci" / "gateway-api-values.yaml"), "HTTPRoute")["spec"]["rules"]
    assert rule["backendRefs"] == [{"group": "", "kind": "Service", "name": "streams-gateway", "port": 80, "weight": 1}]
    assert rule["timeouts"] == {"request": "120s", "backendRequest": "120s"}, "must outlast a live read"


def test_autoscaler_owns_the_gateway_replica_count() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    autoscaler = find_one(objects, "HorizontalPodAutoscaler")["spec"]
    assert (autoscaler["minReplicas"], autoscaler["maxReplicas"]) == (3, 30)
    assert "replicas" not in find_one(objects, "Deployment", autoscaler["scaleTargetRef"]["name"])["spec"]


def test_network_policies_admit_each_configured_peer_to_its_ports_only() -> None:
    values = CHART / "ci" / "ha-values.yaml"
    peers = yaml.safe_load(values.read_text())["networkPolicy"]
    admitted = {
        (policy["metadata"]["labels"]["app.kubernetes.io/component"], port["port"], name)
        for policy in find_all(render(values=values), "NetworkPolicy")
        for rule in policy["spec"]["ingress"]
        for port in rule["ports"]
        for name, (peer,) in peers.items()
        if peer in rule["from"]
    }
    monitored = {(component, "ops", "monitoring") for component in ("node", "gateway", "postgres-sync")}
    assert admitted == {
        ("node", "grpc", "clients"),
        ("node", "http", "clients"),
        ("gateway", "http", "web"),
        *monitored,
    }


def test_probes_and_scrapes_use_https_for_pods_with_tls() -> None:
    objects = render(values=CHART / "ci" / "secure-values.yaml")
    endpoints = find_one(objects, "ServiceMonitor")["spec"]["endpoints"]
    schemes = {endpoint["relabelings"][0]["regex"]: endpoint.get("scheme") for endpoint in endpoints}
    assert schemes == {"node": "https", "gateway": "https", "postgres-sync": None}
    (gateway,) = find_one(objects, "Deployment", "rel-durable-streams-gateway")["spec"]["template"]["spec"][
        "containers"
    ]
    assert {gateway[f"{kind}Probe"]["httpGet"]["scheme"] for kind in ("startup", "liveness", "readiness")} == {"HTTPS"}


@pytest.mark.parametrize(("secret", "service"), [("", "rel-durable-streams"), ("web", "rel-durable-streams-gateway")])
def test_scrapes_verify_gateways_under_the_name_in_their_certificate(secret: str, service: str) -> None:
    objects = render(values=CHART / "ci" / "secure-values.yaml", settings={"gateway.tlsSecret": secret})
    monitor = find_one(objects, "ServiceMonitor")
    names = {
        endpoint["relabelings"][0]["regex"]: endpoint["tlsConfig"]["serverName"]
        for endpoint in monitor["spec"]["endpoints"]
        if "tlsConfig" in endpoint
    }
    domain = f"{monitor['metadata']['namespace']}.svc.cluster.local"
    assert names == {"node": f"rel-durable-streams.{domain}", "gateway": f"{service}.{domain}"}


def test_monitoring_objects_contain_the_alerts_and_the_dashboard() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    assert find_one(objects, "PrometheusRule")["spec"] == yaml.safe_load((CHART / "files" / "alerts.yaml").read_text())
    (dashboard,) = filter(None, (found["data"].get("durable-streams.json") for found in find_all(objects, "ConfigMap")))
    assert json.loads(dashboard) == json.loads((CHART / "files" / "dashboard.json").read_text())


def load_node_config(objects: list[Object], stateful_set: Object) -> Config:
    """Load the configuration of a StatefulSet's first pod, resolving its variables as Kubernetes does."""
    pod = stateful_set["spec"]["template"]["spec"]
    name = f"{stateful_set['metadata']['name']}-0"
    fields = {"metadata.name": name, "spec.nodeName": "worker-1.example.com"}
    environment = {}
    for variable in pod["containers"][0]["env"]:
        match variable.get("valueFrom"):
            case {"fieldRef": {"fieldPath": path}}:
                value = fields[path]
            case {"configMapKeyRef": reference}:
                value = find_one(objects, "ConfigMap", reference["name"])["data"][reference["key"]]
            case {"secretKeyRef": reference}:
                value = reference["key"]
            case _:
                value = variable["value"].replace("$(DURABLE_STREAMS_NODE)", name)
        environment[variable["name"]] = value
    (config_map,) = (volume["configMap"]["name"] for volume in pod["volumes"] if volume["name"] == "config")
    assert unknown_env_warnings(environment) == ()
    return Config.load({}, environment, find_one(objects, "ConfigMap", config_map)["data"]["durable-streams.toml"])


def secret_environment(objects: list[Object]) -> dict[str, str]:
    """Return the node container's variables that point into Secrets, and check that those paths are mounted."""
    (container,) = find_all(objects, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    variables = {env["name"]: env["value"] for env in container["env"] if env["name"].endswith(("_AUTH_FILE", "_CA"))}
    folders = [mount["mountPath"] for mount in container["volumeMounts"]]
    assert all(any(value.startswith(f"{folder}/") for folder in folders) for value in variables.values())
    assert unknown_env_warnings(variables) == ()
    return variables


def test_schema_exposes_all_settings_except_chart_managed_ones() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    chart_managed = {
        "data-dir",
        "in-memory",
        "http",
        "grpc",
        "peer",
        "ops",
        "advertise",
        "allow-unauthenticated",
        "node",
    }
    chart_managed |= {"initial-cluster", "join", "drain-timeout", "auth-file", "tls", "shards", "shard", "directory"}
    chart_managed |= {"machine", "bucket"}
    settings = {key.partition(".")[0] for key in Config.settings()}
    assert set(schema["nodes"]["properties"]["config"]["properties"]) == settings - chart_managed
    gateway_settings = {key.partition(".")[0] for key in GatewayConfig.settings()}
    chart_managed |= {"target", "target-ca", "workers", "public-url", "token"}
    assert set(schema["gateway"]["properties"]["config"]["properties"]) == gateway_settings - chart_managed


def test_schema_matches_values_yaml() -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = json.loads((CHART / "values.schema.json").read_text())
    # Only a parent chart sets these.
    del schema["properties"]["global"]
    del schema["properties"]["enabled"]

    def compare(values_by_key: dict[str, Any], rule: dict[str, Any], path: str) -> None:
        assert rule["additionalProperties"] is False, path
        assert set(values_by_key) == set(rule["properties"]), path
        for key, value in values_by_key.items():
            inner = rule["properties"][key]
            if inner.get("$ref") == "#/$defs/serviceAccount":
                inner = schema["$defs"]["serviceAccount"]
            if isinstance(value, dict) and "properties" in inner and value:
                compare(value, inner, f"{path}.{key}")

    compare(values, schema, "values")


INVALID_VALUES = {
    "image.repository=": ("make image", "helm upgrade --install"),
    "auth.allowUnauthenticated=false": ("auth.existingSecret", "auth.allowUnauthenticated=true"),
    "auth.existingSecret=tokens": ("mutually exclusive",),
    "auth.allowUnauthenticated=false,auth.existingSecret=tokens": ("requires tls.existingSecret",),
    "gateway.tls=true": ("gateway.tls requires tls.existingSecret",),
    "gateway.tlsSecret=web": ("gateway.tls is true",),
    r"commonLabels.app\.kubernetes\.io/name=x": ("commonLabels must not contain app.kubernetes.io/name",),
    "shards=0": ("shards",),
    "shards=257": ("shards",),
    "nodes.config.shards=2": ("shards",),
    "nodes.replicas=2": ("replicas",),
    "nodes.replicas=4": ("replicas",),
    "nodes.replica=3": ("replica",),
    "nodes.config.memory-budgett=1GiB": ("memory-budgett",),
    "nodes.config.memory-budget=lots": ("memory-budget",),
    "gateway.replicas=-1": ("replicas",),
    "image.pullPolicy=Sometimes": ("pullPolicy",),
    "clusterDomain=": ("clusterDomain",),
    "httpRoute.enabled=true": ("httpRoute.parentRefs",),
    "certificate.enabled=true": ("certificate.dnsNames",),
    "extraEnvs=1": ("extraEnvs",),
    "backup.enabled=true": ("backup.repository must be",),
    "backup.enabled=true,backup.repository=/backups": ("backup.existingClaim",),
    "backup.enabled=true,backup.existingClaim=b": ("backup.repository",),
    "backup.enabled=true,backup.existingClaim=b,backup.repository=/data/b": ("backup.repository",),
    "postgresSync.enabled=true": ("postgresSync.existingSecret", "kubectl create secret"),
    "postgresSync.enabled=true,postgresSync.existingSecret=db": ("postgresSync.stream and postgresSync.tables",),
    "backup.rate=fast": ("rate",),
    "gateway.enabled=false,ingress.enabled=true": ("gateway.enabled is false",),
    "gateway.autoscaling.enabled=true,gateway.autoscaling.minReplicas=50": ("minReplicas must not exceed maxReplicas",),
    "fullnameOverride=My_App": ("fullnameOverride",),
    "extraObjects[0]=text": ("extraObjects[0] is not a valid YAML object",),
}


@all_helm_majors
@pytest.mark.parametrize(("setting", "fragments"), INVALID_VALUES.items(), ids=INVALID_VALUES)
def test_rejects_invalid_values_with_advice(major: int, setting: str, fragments: tuple[str, ...]) -> None:
    values_by_key = dict(pair.split("=", 1) for pair in setting.split(","))
    with pytest.raises(HelmError) as raised:
        render(major, settings=MINIMAL_VALUES | values_by_key)
    for fragment in fragments:
        assert fragment in str(raised.value)


IMMUTABLE = {
    "StatefulSet": ("selector", "serviceName", "volumeClaimTemplates", "podManagementPolicy"),
    "Deployment": ("selector",),
    "Service": ("clusterIP",),
}
CHANGES = (
    {"image.tag": "9.9.9"},
    {"nodes.replicas": "5"},
    {"nodes.config.memory-budget": "1GiB", "nodes.drainSeconds": "30", "gateway.drainSeconds": "30"},
    {"gateway.autoscaling.enabled": "true", "networkPolicy.enabled": "false"},
    {"nodes.podLabels.team": "streams", "gateway.podLabels.team": "streams"},
    {"commonLabels.team": "streams"},
    {"metrics.serviceMonitor.enabled": "true", "metrics.prometheusRule.enabled": "true"},
)


@pytest.mark.parametrize("change", CHANGES, ids=",".join)
def test_upgrade_preserves_immutable_fields(change: dict[str, str]) -> None:
    def immutable_fields(objects: list[Object]) -> Iterator[tuple[str, str, str, object]]:
        for manifest in objects:
            for key in IMMUTABLE.get(manifest["kind"], ()):
                yield manifest["kind"], manifest["metadata"]["name"], key, manifest["spec"].get(key)

    before = list(immutable_fields(render()))
    after = list(immutable_fields(render(settings=change)))
    assert [field for field in before if field not in after] == []


def test_immutable_fields_omit_chart_version(tmp_path: Path) -> None:
    """The version appears in labels, but selectors and claim template labels are immutable."""
    for manifest in (find_one(render(), "StatefulSet"), find_one(render(), "Deployment")):
        text = json.dumps({key: manifest["spec"].get(key) for key in IMMUTABLE[manifest["kind"]]})
        assert __version__ not in text
        assert "helm.sh/chart" not in text


def test_scale_up_does_not_restart_existing_pods() -> None:
    def pods(objects: list[Object]) -> object:
        return find_one(objects, "StatefulSet")["spec"]["template"]

    assert pods(render()) == pods(render(settings={"nodes.replicas": "5"}))
    assert pods(render()) != pods(render(settings={"nodes.config.sse-lifetime": "30s"}))


def test_pods_run_with_least_privilege() -> None:
    """Pods meet the "restricted" Pod Security Standard and have no service account token."""
    for values in VALUES:
        for manifest in render(values=values):
            if manifest["kind"] not in ("StatefulSet", "Deployment", "Pod", "CronJob"):
                continue
            workload = manifest["spec"]["jobTemplate"] if manifest["kind"] == "CronJob" else manifest
            pod = workload["spec"] if manifest["kind"] == "Pod" else workload["spec"]["template"]["spec"]
            assert pod["automountServiceAccountToken"] is False
            assert pod["enableServiceLinks"] is False
            assert pod["securityContext"]["runAsNonRoot"]
            assert pod["securityContext"]["runAsUser"] > 10_000
            assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
            for container in pod["containers"]:
                assert container["securityContext"] == {
                    "allowPrivilegeEscalation": False,
                    "readOnlyRootFilesystem": True,
                    "capabilities": {"drop": ["ALL"]},
                }


def test_shutdown_fits_termination_grace_period() -> None:
    for seconds in ("10", "300"):
        objects = render(settings={"nodes.drainSeconds": seconds, "gateway.drainSeconds": seconds})
        for kind in ("StatefulSet", "Deployment"):
            pod = find_one(objects, kind)["spec"]["template"]["spec"]
            _, pre_stop = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
            assert pod["terminationGracePeriodSeconds"] >= int(seconds) + int(pre_stop) + 15


def test_nodes_are_discoverable_before_ready() -> None:
    """Otherwise bootstrap would deadlock, because each node would wait for the others to be ready."""
    objects = render()
    nodes = find_one(objects, "StatefulSet")["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    headless = find_one(objects, "Service", nodes["serviceName"])["spec"]
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)


def test_startup_and_liveness_probes_use_livez() -> None:
    for kind in ("StatefulSet", "Deployment"):
        (container,) = find_one(render(), kind)["spec"]["template"]["spec"]["containers"]
        paths = [container[f"{probe}Probe"]["httpGet"]["path"] for probe in ("startup", "liveness", "readiness")]
        assert paths == ["/livez", "/livez", "/readyz"]


YAML_RULES = """
extends: default
rules: {line-length: {max: 140}, document-start: disable, comments-indentation: disable}
"""


def test_files_are_short_and_well_formed() -> None:
    rules = yamllint_config.YamlLintConfig(YAML_RULES)
    for path in [CHART / "Chart.yaml", CHART / "values.yaml", *VALUES]:
        problems = list(linter.run(path.read_text(), rules))
        assert problems == [], path
    for path in (CHART / "templates").rglob("*.*"):
        assert len(path.read_text().splitlines()) < 80, path


def test_app_version_matches_package() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == __version__


def test_notes_show_next_steps_and_warnings() -> None:
    def notes(*settings: str) -> str:
        arguments = [
            word
            for item in (*itertools.starmap("{}={}".format, MINIMAL_VALUES.items()), *settings)
            for word in ("--set", item)
        ]
        return helm(tools.MAJORS[0], "install", "rel", str(CHART), "--dry-run=client", "--namespace", "ns", *arguments)

    text = notes()
    assert "port-forward service/rel-durable-streams-gateway" in text
    assert "admin remove" not in text, "the notes must not offer destructive commands"
    assert "WARNING: authentication is disabled" in text
    assert "WARNING: single node" in notes("nodes.replicas=1")
    assert "WARNING: single node" not in text
    assert "port-forward service/rel-durable-streams 4437" in notes("gateway.enabled=false")
    assert "shard" not in text
    assert "your backends cannot connect" in text
    advice = yaml.safe_load(text[text.index("  networkPolicy:") :].partition("\n\n")[0])
    assert advice["networkPolicy"]["clients"][0].keys() == {"namespaceSelector", "podSelector"}
    assert "your backends cannot connect" not in notes("networkPolicy.clients[0].ipBlock.cidr=10.0.0.0/8")
    assert "2 shards, each with 3 nodes" in notes("shards=2")
    assert "every pod in this Kubernetes cluster" in notes("networkPolicy.enabled=false")


def test_shell_scripts_contain_nothing_that_kubernetes_expands() -> None:
    """In a container's arguments, Kubernetes replaces ``$$`` with ``$``, and ``$(NAME)`` with a variable."""
    settings = {"backup.restore": "latest", "backup.repository": "s3://backups", "nodes.debugPod.enabled": "true"}
    for values in VALUES:
        for manifest in render(values=values, settings=settings | {"backup.enabled": "true"}):
            if manifest["kind"] in ("Pod", "Job", "CronJob"):
                assert re.findall(r"\$\$|\$\(\w+\)", json.dumps(manifest)) == [], manifest["metadata"]["name"]


def test_pod_user_and_group_can_be_unset() -> None:
    """OpenShift assigns the IDs itself, and rejects pods that set them."""
    fields = ("runAsUser", "runAsGroup", "fsGroup")
    objects = render(settings={f"podSecurityContext.{name}": "null" for name in fields})
    for kind in ("StatefulSet", "Deployment"):
        context = find_one(objects, kind)["spec"]["template"]["spec"]["securityContext"]
        assert context["runAsNonRoot"]
        assert not set(fields) & set(context)


def test_debug_pod_mounts_each_volume() -> None:
    pods = [
        manifest
        for manifest in render(settings={"nodes.debugPod.enabled": "true"})
        if "-debug-" in manifest["metadata"]["name"]
    ]
    for ordinal, pod in enumerate(pods):
        kubernetes_validate.validate(pod, KUBERNETES[-1], strict=True)
        (data,) = (volume for volume in pod["spec"]["volumes"] if volume["name"] == "data")
        assert data["persistentVolumeClaim"]["claimName"] == f"data-rel-durable-streams-{ordinal}"
    assert len(pods) == 3


def test_bucket_reaches_only_nodes_and_maintenance_pods() -> None:
    settings = {
        "bucket.url": "s3://history/streams",
        "bucket.region": "eu-central-1",
        "bucket.existingSecret": "s3",
        "bucket.podLabels.identity": "history",
        "backup.repository": "s3://backups",
        "backup.restore": "latest",
        "backup.extraEnv[0].name": "AWS_REGION",
        "backup.extraEnv[0].value": "us-east-1",
    }
    pods = {
        each["kind"]: each["spec"]["template"]
        for each in render(settings=settings)
        if "template" in each.get("spec", {})
    }
    for kind, region in (("StatefulSet", "eu-central-1"), ("Job", "us-east-1")):
        env = pods[kind]["spec"]["containers"][0]["env"]
        assert {"name": "DURABLE_STREAMS_BUCKET", "value": "s3://history/streams"} in env
        assert [variable["value"] for variable in env if variable["name"] == "AWS_REGION"] == [region]
        for key in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            assert {"name": key, "valueFrom": {"secretKeyRef": {"name": "s3", "key": key}}} in env
        assert pods[kind]["metadata"]["labels"]["identity"] == "history"
    assert not re.search("AWS_|history", json.dumps(pods["Deployment"]))


def test_ingress_certificate_cannot_overwrite_node_secret() -> None:
    settings = {
        "certificate.enabled": "true",
        "certificate.secretName": "streams-tls",
        "certificate.dnsNames[0]": "a.example",
        "certificate.issuerRef.name": "letsencrypt",
        "tls.existingSecret": "streams-tls",
    }
    with pytest.raises(HelmError, match=r"must differ from tls\.existingSecret"):
        render(settings=settings)
