"""The chart works as a dependency of another chart, and follows the conventions of Argo CD and Flux."""

import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.helm import tools
from tests.helm.rendering import CHART, Object, find_all, find_one, helm, render
from tests.helm.test_chart import VALUES, all_helm_majors
from tests.helm.workloads import ALL_WORKLOADS, merge, render_all

pytestmark = pytest.mark.integration

METADATA = yaml.safe_load((CHART / "Chart.yaml").read_text())
MINIMAL = yaml.safe_load((CHART / "ci" / "minimal-values.yaml").read_text())
ALL_FEATURES = merge(
    ALL_WORKLOADS,
    {
        "shards": 2,
        "gateway": {"autoscaling": {"enabled": True}},
        "ingress": {"enabled": True},
        "httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}]},
        "certificate": {"enabled": True, "dnsNames": ["streams.example.com"], "issuerRef": {"name": "ca"}},
        "metrics": {key: {"enabled": True} for key in ("serviceMonitor", "prometheusRule", "dashboard")},
    },
)
DNS_LABEL = r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?"
LABEL_VALUE = r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
MAX_NAME_LENGTHS = {"CronJob": 52, "StatefulSet": 52}


def render_parent(
    directory: Path,
    dependencies: list[Object],
    values: Mapping[str, Any],
    *,
    major: int = tools.MAJORS[0],
    release: str = "rel",
    version: str = METADATA["version"],
) -> dict[str, list[Object]]:
    """Render a parent chart with these dependencies on the chart, and return the objects by alias."""
    subchart = shutil.copytree(CHART, directory / "charts" / CHART.name)
    (subchart / "Chart.yaml").write_text(yaml.safe_dump(METADATA | {"version": version}))
    entries = [{"name": CHART.name, "version": version, **dependency} for dependency in dependencies]
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": entries}
    (directory / "Chart.yaml").write_text(yaml.safe_dump(parent))
    (directory / "values.yaml").write_text(yaml.safe_dump(dict(values)))
    text = helm(major, "template", release, str(directory), "--namespace", "ns", "--kube-version", "1.33.0")
    objects: dict[str, list[Object]] = {}
    for alias, document in re.findall(r"(?ms)^# Source: parent/charts/([^/]+)/\S+$(.*?)(?=^---$|\Z)", text):
        if manifest := yaml.load(document, yaml.CSafeLoader):
            objects.setdefault(alias, []).append(manifest)
    return objects


def find_values(value: object, key: str) -> Iterator[Any]:
    """Yield the value of this key in every nested mapping."""
    if isinstance(value, dict):
        if key in value:
            yield value[key]
        yield from find_values(list(value.values()), key)
    elif isinstance(value, list):
        for item in value:
            yield from find_values(item, key)


def find_selectors(objects: list[Object]) -> list[dict[str, str]]:
    """Return the selectors of workloads, Services, policies, affinities and monitors."""
    services = [service["spec"]["selector"] for service in find_all(objects, "Service")]
    return [*services, *find_values(objects, "matchLabels")]


@pytest.fixture(scope="module")
def all_objects() -> list[Object]:
    """Return the objects of every values file, and of a release with all features."""
    return [manifest for values in VALUES for manifest in render(values=values)] + render_all(ALL_FEATURES)


def test_every_object_has_the_release_namespace(all_objects: list[Object]) -> None:
    for manifest in all_objects:
        assert manifest["metadata"].get("namespace") == "ns", (manifest["kind"], manifest["metadata"]["name"])


def test_claim_templates_have_api_version_and_kind(all_objects: list[Object]) -> None:
    claims = [claim for templates in find_values(all_objects, "volumeClaimTemplates") for claim in templates]
    assert {(claim.get("apiVersion"), claim.get("kind")) for claim in claims} == {("v1", "PersistentVolumeClaim")}


def test_only_hook_is_the_test(all_objects: list[Object]) -> None:
    """Argo CD cannot tell an installation from an upgrade, and would run other hooks at every synchronization."""
    assert set(find_values(all_objects, "helm.sh/hook")) == {"test"}


def test_route_parents_have_explicit_group_and_kind() -> None:
    service = {"group": "", "kind": "Service", "name": "mesh"}
    objects = render_all({"httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}, service]}})
    gateway = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}
    assert find_one(objects, "HTTPRoute")["spec"]["parentRefs"] == [gateway, service]


def test_extra_objects_default_to_the_release_namespace() -> None:
    documents = """
---
# A document without an object.
---
{apiVersion: v1, kind: Secret, metadata: {name: extra-first}}
---
apiVersion: example.com/v1
kind: Example
metadata:
  name: extra-second
spec:
  bytes: 10000000000
  text: |
    ---
    {{ .Release.Name }}
"""
    extra_objects = [
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "extra-map"}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "extra-elsewhere", "namespace": "other"}},
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "extra-cluster"}},
        documents,
        "{{ if false }}kind: Secret{{ end }}",
    ]
    objects = render_all({"extraObjects": extra_objects})
    extras = [manifest["metadata"] for manifest in objects if manifest["metadata"]["name"].startswith("extra-")]
    assert {metadata["name"]: metadata.get("namespace") for metadata in extras} == {
        "extra-map": "ns",
        "extra-elsewhere": "other",
        "extra-cluster": None,
        "extra-first": "ns",
        "extra-second": "ns",
    }
    assert find_one(objects, "Example")["spec"] == {"bytes": 10_000_000_000, "text": "---\nrel\n"}


@all_helm_majors
def test_conditions_and_tags_select_dependencies(major: int, tmp_path: Path) -> None:
    dependencies: list[Object] = [
        {"condition": "durable-streams.enabled"},
        {"alias": "disabled", "condition": "disabled.enabled"},
        {"alias": "taggedStreams", "condition": "taggedStreams.enabled", "tags": ["wanted"]},
        {"alias": "untagged", "condition": "untagged.enabled", "tags": ["unwanted"]},
    ]
    values = {
        "global": {"region": "eu"},
        "tags": {"wanted": True, "unwanted": False},
        "durable-streams": MINIMAL | {"enabled": True},
        "disabled": {"enabled": False},
        "taggedStreams": MINIMAL,
    }
    objects = render_parent(tmp_path, dependencies, values, major=major)
    assert set(objects) == {"durable-streams", "taggedStreams"}
    assert find_one(objects["taggedStreams"], "StatefulSet")["metadata"]["name"] == "rel-taggedstreams"
    assert objects["durable-streams"] == render(major)


@pytest.mark.parametrize(
    ("release", "aliases"),
    [
        pytest.param("rel", ("durable-streams", "durableStreams", "_Audit_Log_"), id="spelling"),
        pytest.param("events-audit", ("events", "audit"), id="release-contains-aliases"),
        pytest.param("a" * 53, ("events", "audit"), id="long-release"),
        pytest.param("1" * 43, ("a", "b"), id="prefixed-release"),
        pytest.param("rel", ("a" * 70 + "1", "a" * 70 + "2"), id="long-aliases"),
    ],
)
def test_aliases_are_valid_and_independent(release: str, aliases: tuple[str, ...], tmp_path: Path) -> None:
    dependencies = [{"alias": alias} for alias in aliases]
    values = dict.fromkeys(aliases, ALL_FEATURES)
    # Flux appends a revision to the chart's version.
    version = "1.0.0+" + "f" * 60
    clusters = render_parent(tmp_path, dependencies, values, release=release, version=version)
    assert set(clusters) == set(aliases)

    objects = [manifest for cluster in clusters.values() for manifest in cluster]
    names = [(manifest["kind"], manifest["metadata"]["name"]) for manifest in objects]
    assert len(set(names)) == len(names)
    for kind, name in names:
        assert re.fullmatch(DNS_LABEL, name), name
        assert len(name) <= MAX_NAME_LENGTHS.get(kind, 63), name
    for metadata in find_values(objects, "metadata"):
        for value in metadata.get("labels", {}).values():
            assert re.fullmatch(LABEL_VALUE, value), value

    labels = {
        alias: [metadata["labels"] for metadata in find_values(cluster, "metadata")]
        for alias, cluster in clusters.items()
    }
    for alias, cluster in clusters.items():
        for selector in find_selectors(cluster):
            selected = {other for other in aliases if any(selector.items() <= each.items() for each in labels[other])}
            assert selected == {alias}, selector


def test_alerts_cover_each_alias_separately(tmp_path: Path) -> None:
    aliases = ("events", "audit")
    clusters = render_parent(tmp_path, [{"alias": alias} for alias in aliases], dict.fromkeys(aliases, ALL_FEATURES))
    jobs = set()
    for alias, cluster in clusters.items():
        # The Prometheus Operator takes `job` from the Service's label that jobLabel names, or else from its name.
        service = find_one(cluster, "Service", f"rel-{alias}-ops")["metadata"]
        job_label = find_one(cluster, "ServiceMonitor")["spec"].get("jobLabel")
        jobs.add(service["labels"].get(job_label, service["name"]))

        expressions = " ".join(find_values(find_one(cluster, "PrometheusRule"), "expr"))
        (pattern,) = set(re.findall(r'cronjob=~"([^"]+)"', expressions))
        assert re.fullmatch(pattern, find_one(cluster, "CronJob")["metadata"]["name"])
    assert len(jobs) == len(aliases)
