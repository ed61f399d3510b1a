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

from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import GATEWAY_SETTINGS, SETTINGS
from tests.helm import tools
from tests.helm.rendering import CHART, GOOD, Object, RefusedError, golden, helm, one, render

pytestmark = pytest.mark.integration

VALUES = sorted((CHART / "ci").glob("*-values.yaml"))
KUBERNETES = ("1.27.0", "1.32.0", "1.37.0")
"""The oldest supported version, one in the middle, and the newest one that has schemas."""
GOLDEN = Path(__file__).parent / "golden"
# Custom resources have no bundled schema, so only the fields that their operators require are checked.
CUSTOM: dict[str, dict[str, Any]] = {
    "ServiceMonitor": {"required": ["selector", "endpoints"]},
    "PrometheusRule": {"required": ["groups"]},
    "HTTPRoute": {"required": ["parentRefs", "rules"]},
    "Certificate": {"required": ["secretName", "dnsNames", "issuerRef"]},
}
RELEASES = ("n", "on", "1234", "a" * 53, "x-durable-streams", "v1.2")

majors = pytest.mark.parametrize(
    "major",
    [
        pytest.param(
            major, marks=() if tools.find(major) or tools.can_fetch() else pytest.mark.skip(tools.why_not(major))
        )
        for major in tools.MAJORS
    ],
)
each_values = pytest.mark.parametrize("values", VALUES, ids=lambda path: path.name.removesuffix("-values.yaml"))


@majors
@each_values
def test_helm_finds_nothing_wrong(major: int, values: Path) -> None:
    assert "0 chart(s) failed" in helm(major, "lint", "--strict", str(CHART), "--values", str(values))


@majors
@each_values
def test_what_is_rendered_is_what_was_looked_at(major: int, values: Path, rewrite: bool) -> None:
    """After changing the chart, run with ``--rewrite`` and review the diff."""
    kept = GOLDEN / values.name.replace("-values", "")
    text = golden(render(major, values))
    if rewrite:
        kept.write_text(text)
    assert text == kept.read_text()


@each_values
@pytest.mark.parametrize("version", KUBERNETES)
def test_kubernetes_takes_it(version: str, values: Path) -> None:
    for each in render(values=values, kubernetes=version):
        if each["kind"] in CUSTOM:
            jsonschema.validate(each["spec"], CUSTOM[each["kind"]])
        else:
            kubernetes_validate.validate(each, version, strict=True)


@pytest.mark.parametrize("release", RELEASES)
def test_any_name_of_a_release_will_do(release: str) -> None:
    """Unquoted, ``on`` and ``n`` are YAML booleans and ``1234`` is a number."""
    for values in VALUES:
        for each in render(values=values, release=release, namespace="on"):
            if each["kind"] not in CUSTOM:
                kubernetes_validate.validate(each, KUBERNETES[-1], strict=True)
            name = each["metadata"]["name"]
            assert re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", name), name
            for label, value in each["metadata"].get("labels", {}).items():
                assert isinstance(value, str), label
                assert re.fullmatch(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?", value), label
            if each["kind"] == "StatefulSet":
                assert len(name) <= 52, "the pods' revision label adds a ten-character hash to the name"


def test_no_two_objects_have_the_same_name() -> None:
    for values in VALUES:
        names = [(each["kind"], each["metadata"]["name"]) for each in render(values=values)]
        assert len(set(names)) == len(names)


def test_what_selects_selects_its_pods_and_no_others() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    pods = {
        each["metadata"]["labels"]["app.kubernetes.io/component"]: each["spec"]["template"]["metadata"]["labels"]
        for each in objects
        if each["kind"] in ("StatefulSet", "Deployment")
    }
    pods["test"] = one(objects, "Pod")["metadata"]["labels"]

    def selected(selector: dict[str, str]) -> set[str]:
        return {name for name, labels in pods.items() if selector.items() <= labels.items()}

    for each in objects:
        component = each["metadata"].get("labels", {}).get("app.kubernetes.io/component", "")
        match each["kind"], each["metadata"]["name"]:
            case "Service", str(name) if name.endswith("-ops"):
                assert selected(each["spec"]["selector"]) == {"node", "gateway"}
            case "Service", _:
                assert selected(each["spec"]["selector"]) == {component}
            case "StatefulSet" | "Deployment" | "PodDisruptionBudget", _:
                assert selected(each["spec"]["selector"]["matchLabels"]) == {component}
            case "NetworkPolicy", _:
                assert selected(each["spec"]["podSelector"]["matchLabels"]) == {component}
            case _:
                pass


def test_a_port_that_is_named_is_there() -> None:
    objects = render(values=CHART / "ci" / "ha-values.yaml")
    containers = {
        each["metadata"]["labels"]["app.kubernetes.io/component"]: each["spec"]["template"]["spec"]["containers"][0]
        for each in objects
        if each["kind"] in ("StatefulSet", "Deployment")
    }
    ports = {name: {port["name"] for port in container["ports"]} for name, container in containers.items()}
    for name, container in containers.items():
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            assert container[probe]["httpGet"]["port"] in ports[name]
    for each in objects:
        if each["kind"] == "Service":
            component = each["metadata"]["labels"]["app.kubernetes.io/component"]
            of = ports["node"] & ports["gateway"] if component == "ops" else ports[component]
            assert {port["targetPort"] for port in each["spec"]["ports"]} <= of


def test_programs_accept_the_settings_that_they_are_given() -> None:
    for values in VALUES:
        objects = render(values=values)
        full = one(objects, "StatefulSet")["metadata"]["name"]
        node = one(objects, "ConfigMap", f"{full}-nodes")["data"]["durable-streams.toml"]
        members = one(objects, "ConfigMap", f"{full}-members")["data"]["initial-cluster"]
        environment = {
            "DURABLE_STREAMS_NODE": f"{full}-0",
            "DURABLE_STREAMS_ADVERTISE": f"{full}-0.{full}-nodes.ns.svc.cluster.local",
            "DURABLE_STREAMS_INITIAL_CLUSTER": members,
        }
        config = Config.load({}, environment | secret_environment(objects), node)
        assert all(warning.startswith("cors-origins: ") for warning in config.warnings)
        assert len(config.initial_cluster) == one(objects, "StatefulSet")["spec"]["replicas"]
        gateways = [each for each in objects if each["kind"] == "ConfigMap" and "gateway" in each["metadata"]["name"]]
        for each in gateways:
            gateway = GatewayConfig.load({}, secret_environment(objects), each["data"]["durable-streams.toml"])
            assert all(warning.startswith("cors-origins: ") for warning in gateway.warnings)


def secret_environment(objects: list[Object]) -> dict[str, str]:
    """Return the node container's variables that point into Secrets, and check that those paths are mounted."""
    (container,) = one(objects, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    found = {env["name"]: env["value"] for env in container["env"] if env["name"].endswith(("_AUTH_FILE", "_CA"))}
    folders = [mount["mountPath"] for mount in container["volumeMounts"]]
    assert all(any(value.startswith(f"{folder}/") for folder in folders) for value in found.values())
    return found


def test_every_setting_of_a_program_can_be_set_but_those_that_are_the_charts_own() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    own = {"data-dir", "in-memory", "http", "grpc", "peer", "ops", "advertise", "allow-unauthenticated", "node"}
    own |= {"initial-cluster", "join", "drain-timeout", "auth-file", "tls"}
    settings = {setting.key.partition(".")[0] for setting in SETTINGS}
    assert set(schema["nodes"]["properties"]["config"]["properties"]) == settings - own
    of_gateways = {setting.key.partition(".")[0] for setting in GATEWAY_SETTINGS}
    own |= {"target", "target-ca", "workers", "public-url", "token"}
    assert set(schema["gateway"]["properties"]["config"]["properties"]) == of_gateways - own


def test_the_schema_has_each_value_and_no_other() -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = json.loads((CHART / "values.schema.json").read_text())

    def compare(given: dict[str, Any], rule: dict[str, Any], where: str) -> None:
        assert rule["additionalProperties"] is False, where
        assert set(given) == set(rule["properties"]) - {"global"}, where
        for key, value in given.items():
            inner = rule["properties"][key]
            if isinstance(value, dict) and "properties" in inner and value:
                compare(value, inner, f"{where}.{key}")

    compare(values, schema, "values")


REFUSED = {
    "image.repository=": ("make image", "helm upgrade --install"),
    "auth.allowUnauthenticated=false": ("auth.existingSecret", "auth.allowUnauthenticated=true"),
    "auth.existingSecret=tokens": ("mutually exclusive",),
    "auth.allowUnauthenticated=false,auth.existingSecret=tokens": ("requires tls.existingSecret",),
    "gateway.tls=true": ("gateway.tls requires tls.existingSecret",),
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
    "backup.rate=fast": ("rate",),
    "gateway.enabled=false,ingress.enabled=true": ("gateway.enabled is false",),
    "gateway.autoscaling.enabled=true,gateway.autoscaling.minReplicas=50": ("minReplicas must not exceed maxReplicas",),
    "fullnameOverride=My_App": ("fullnameOverride",),
}


@majors
@pytest.mark.parametrize(("setting", "fragments"), REFUSED.items(), ids=REFUSED)
def test_what_cannot_work_is_refused_with_what_to_do(major: int, setting: str, fragments: tuple[str, ...]) -> None:
    given = dict(pair.split("=", 1) for pair in setting.split(","))
    with pytest.raises(RefusedError) as refused:
        render(major, settings=GOOD | given)
    for fragment in fragments:
        assert fragment in str(refused.value)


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
    {"metrics.serviceMonitor.enabled": "true", "metrics.prometheusRule.enabled": "true"},
)


@pytest.mark.parametrize("change", CHANGES, ids=",".join)
def test_an_upgrade_changes_nothing_that_cannot_be_changed(change: dict[str, str]) -> None:
    def fixed(objects: list[Object]) -> Iterator[tuple[str, str, str, object]]:
        for each in objects:
            for key in IMMUTABLE.get(each["kind"], ()):
                yield each["kind"], each["metadata"]["name"], key, each["spec"].get(key)

    before, after = list(fixed(render())), list(fixed(render(settings=change)))
    assert [field for field in before if field not in after] == []


def test_a_new_version_of_the_chart_changes_nothing_that_cannot_be_changed(tmp_path: Path) -> None:
    """The version appears in labels, but selectors and claim template labels are immutable."""
    for each in (one(render(), "StatefulSet"), one(render(), "Deployment")):
        text = json.dumps({key: each["spec"].get(key) for key in IMMUTABLE[each["kind"]]})
        assert __version__ not in text
        assert "helm.sh/chart" not in text


def test_more_nodes_do_not_start_those_that_run_again() -> None:
    def pods(objects: list[Object]) -> object:
        return one(objects, "StatefulSet")["spec"]["template"]

    assert pods(render()) == pods(render(settings={"nodes.replicas": "5"}))
    assert pods(render()) != pods(render(settings={"nodes.config.sse-lifetime": "30s"}))


def test_pods_may_do_nothing_that_they_need_not() -> None:
    """Pods meet the "restricted" Pod Security Standard and have no service account token."""
    for values in VALUES:
        for each in render(values=values):
            if each["kind"] not in ("StatefulSet", "Deployment", "Pod", "CronJob"):
                continue
            of = each["spec"]["jobTemplate"] if each["kind"] == "CronJob" else each
            pod = of["spec"] if each["kind"] == "Pod" else of["spec"]["template"]["spec"]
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


def test_an_end_fits_into_the_time_that_kubernetes_gives() -> None:
    for seconds in ("10", "300"):
        objects = render(settings={"nodes.drainSeconds": seconds, "gateway.drainSeconds": seconds})
        for kind in ("StatefulSet", "Deployment"):
            pod = one(objects, kind)["spec"]["template"]["spec"]
            _, pre_stop = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
            assert pod["terminationGracePeriodSeconds"] >= int(seconds) + int(pre_stop) + 15


def test_nodes_can_find_each_other_before_any_is_ready() -> None:
    """Otherwise bootstrap would deadlock, because each node would wait for the others to be ready."""
    objects = render()
    nodes = one(objects, "StatefulSet")["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    headless = one(objects, "Service", nodes["serviceName"])["spec"]
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)


def test_only_liveness_looks_at_nothing_but_the_process() -> None:
    for kind in ("StatefulSet", "Deployment"):
        (container,) = one(render(), kind)["spec"]["template"]["spec"]["containers"]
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


def test_it_is_of_this_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == __version__


def test_notes_say_what_is_next_and_what_is_dangerous() -> None:
    def notes(*settings: str) -> str:
        arguments = [
            word for item in (*itertools.starmap("{}={}".format, GOOD.items()), *settings) for word in ("--set", item)
        ]
        return helm(tools.MAJORS[0], "install", "rel", str(CHART), "--dry-run=client", "--namespace", "ns", *arguments)

    text = notes()
    assert "port-forward service/rel-durable-streams-gateway" in text
    assert text.index("admin remove rel-durable-streams-2") < text.index("admin remove rel-durable-streams-1")
    assert "admin remove rel-durable-streams-0" not in text
    assert "admin remove" not in notes("nodes.replicas=1")
    assert "WARNING: authentication is disabled" in text
    assert "WARNING: single node" in notes("nodes.replicas=1")
    assert "WARNING: single node" not in text
    assert "port-forward service/rel-durable-streams 4437" in notes("gateway.enabled=false")
    assert "every pod in this Kubernetes cluster" in notes("networkPolicy.enabled=false")


def test_who_pods_run_as_may_be_left_to_the_cluster() -> None:
    """OpenShift assigns the IDs itself, and rejects pods that set them."""
    fields = ("runAsUser", "runAsGroup", "fsGroup")
    objects = render(settings={f"podSecurityContext.{name}": "null" for name in fields})
    for kind in ("StatefulSet", "Deployment"):
        context = one(objects, kind)["spec"]["template"]["spec"]["securityContext"]
        assert context["runAsNonRoot"]
        assert not set(fields) & set(context)


def test_a_shell_beside_each_volume() -> None:
    pods = [
        each for each in render(settings={"nodes.debugPod.enabled": "true"}) if "-debug-" in each["metadata"]["name"]
    ]
    for ordinal, pod in enumerate(pods):
        kubernetes_validate.validate(pod, KUBERNETES[-1], strict=True)
        (data,) = (volume for volume in pod["spec"]["volumes"] if volume["name"] == "data")
        assert data["persistentVolumeClaim"]["claimName"] == f"data-rel-durable-streams-{ordinal}"
    assert len(pods) == 3


def test_the_certificate_of_the_ingress_takes_the_place_of_no_other() -> None:
    settings = {
        "certificate.enabled": "true",
        "certificate.secretName": "streams-tls",
        "certificate.dnsNames[0]": "a.example",
        "certificate.issuerRef.name": "letsencrypt",
        "tls.existingSecret": "streams-tls",
    }
    with pytest.raises(RefusedError, match=r"must differ from tls\.existingSecret"):
        render(settings=settings)
