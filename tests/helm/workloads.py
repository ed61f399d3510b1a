"""Helpers that render every workload of the chart and inspect its pod."""

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.helm.rendering import Object, render

NAME = "rel-durable-streams"
COMPONENTS = {
    "node": "nodes",
    "gateway": "gateway",
    "postgres-sync": "postgresSync",
    "backup": "backup",
    "final-backup": "backup",
    "restore": "backup",
    "debug-0": "backup",
    "test": "tests",
}
"""The key in the values that configures each workload."""
ALL_WORKLOADS = {
    "image": {"repository": "registry.example.com/durable-streams"},
    "auth": {"existingSecret": "auth"},
    "tls": {"existingSecret": "tls"},
    "nodes": {"replicas": 1, "debugPod": {"enabled": True}},
    "backup": {"enabled": True, "final": True, "restore": "latest", "repository": "s3://backups/streams"},
    "postgresSync": {"enabled": True, "existingSecret": "db", "stream": "app/db", "tables": [{"name": "public.todos"}]},
}


def merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Merge nested values as Helm does."""
    nested = {key: merge(base.get(key, {}), value) for key, value in changes.items() if isinstance(value, dict)}
    return {**base, **changes, **nested}


def render_all(changes: Mapping[str, Any]) -> list[Object]:
    """Render a release that has every kind of workload."""
    with tempfile.TemporaryDirectory() as directory:
        values = Path(directory, "values.yaml")
        values.write_text(yaml.safe_dump(merge(ALL_WORKLOADS, changes)))
        return render(values=values)


def find_pods(objects: list[Object]) -> dict[str, Object]:
    """Return every pod and pod template, by the suffix of its workload's name."""
    pods = {}
    for manifest in objects:
        spec = manifest.get("spec", {})
        spec = spec.get("jobTemplate", {}).get("spec", spec)
        pod = manifest if manifest["kind"] == "Pod" else spec.get("template")
        if pod is not None:
            suffix = manifest["metadata"]["name"].removeprefix(NAME).removeprefix("-")
            pods[suffix or "node"] = pod
    return pods


def secret_sources(volume: Object) -> list[tuple[str, list[Object] | None]]:
    """Return the name and the items of each Secret in a volume. None stands for all items."""
    if "secret" in volume:
        return [(volume["secret"]["secretName"], volume["secret"].get("items"))]
    sources = volume.get("projected", {}).get("sources", [])
    return [(source["secret"]["name"], source["secret"].get("items")) for source in sources]


def mounted_secrets(spec: Object) -> dict[str, set[str]]:
    """Return the keys of each Secret in a pod's volumes. ``*`` stands for all keys."""
    secrets: dict[str, set[str]] = {}
    for volume in spec["volumes"]:
        for name, items in secret_sources(volume):
            keys = {"*"} if items is None else {item["key"] for item in items}
            secrets.setdefault(name, set()).update(keys)
    return secrets


def secret_variable(name: str, secret: str, key: str) -> Object:
    """Return an ``extraEnv`` entry that reads a Secret."""
    return {"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}
