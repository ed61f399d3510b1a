"""Helpers that render the chart with Helm."""

import os
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.helm import tools
from tests.support.server_process import ROOT

CHART = ROOT / "helm" / "durable-streams"
MINIMAL_VALUES = {"image.repository": "registry.example.com/durable-streams", "auth.allowUnauthenticated": "true"}
"""The minimal values with which the chart installs."""

Object = dict[str, Any]


class HelmError(AssertionError):
    """Helm exited with an error. The message is its output."""


def helm(major: int, *arguments: str, env: Mapping[str, str] | None = None) -> str:
    """Run Helm and return its standard output. Raises ``HelmError`` if it fails."""
    program = tools.find(major)
    assert program is not None, tools.missing_reason(major)
    with tempfile.TemporaryDirectory() as home:
        isolated_dirs = {"HELM_CACHE_HOME": home, "HELM_CONFIG_HOME": home, "HELM_DATA_HOME": home, "HOME": home}
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("HELM_", "KUBE"))}
        result = subprocess.run(
            [str(program), *arguments],
            capture_output=True,
            text=True,
            check=False,
            env=environment | isolated_dirs | dict(env or {}),
        )
    if result.returncode:
        raise HelmError(result.stderr + result.stdout)
    return result.stdout


def render(
    major: int = tools.MAJORS[0],
    values: Path | None = None,
    settings: Mapping[str, str] | None = None,
    release: str = "rel",
    namespace: str = "ns",
    kubernetes: str = "1.33.0",
) -> list[Object]:
    """Render all objects, including hooks. ``settings`` are passed with ``--set``. Raises ``HelmError``."""
    return list(_render(major, values, tuple((settings or {}).items()), release, namespace, kubernetes))


@cache
def _render(
    major: int,
    values: Path | None,
    settings: tuple[tuple[str, str], ...],
    release: str,
    namespace: str,
    kubernetes: str,
) -> tuple[Object, ...]:
    arguments = (
        ["--values", str(values)]
        if values
        else [word for item in MINIMAL_VALUES.items() for word in ("--set", "=".join(item))]
    )
    arguments += [word for item in settings for word in ("--set", "=".join(item))]
    target = ["--namespace", namespace, "--kube-version", kubernetes]
    text = helm(major, "template", release, str(CHART), *target, *arguments)
    return tuple(document for document in yaml.safe_load_all(text) if document is not None)


def find_one(objects: Iterable[Object], kind: str, name: str = "") -> Object:
    """Return the only object with this kind and name."""
    matches = [
        manifest
        for manifest in objects
        if manifest["kind"] == kind and (not name or manifest["metadata"]["name"] == name)
    ]
    assert len(matches) == 1, [(manifest["kind"], manifest["metadata"]["name"]) for manifest in matches]
    return matches[0]


def find_all(objects: Iterable[Object], kind: str) -> list[Object]:
    """Return the objects of this kind, ordered by name."""
    return sorted((manifest for manifest in objects if manifest["kind"] == kind), key=lambda m: m["metadata"]["name"])


def to_golden(objects: Iterable[Object]) -> str:
    """Serialize objects in a stable order for golden files."""
    ordered = sorted(objects, key=lambda manifest: (manifest["kind"], manifest["metadata"]["name"]))
    return yaml.safe_dump_all(ordered, sort_keys=True, width=120)
