"""Helpers that render the chart with Helm."""

import json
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
GOOD = {"image.repository": "registry.example.com/durable-streams", "auth.allowUnauthenticated": "true"}
"""The minimal values with which the chart installs."""

Object = dict[str, Any]


class RefusedError(AssertionError):
    """Helm exited with an error. The message is its output."""


def helm(major: int, *arguments: str, env: Mapping[str, str] | None = None) -> str:
    """Run Helm and return its standard output. Raises ``RefusedError`` if it fails."""
    program = tools.find(major)
    assert program is not None, tools.why_not(major)
    with tempfile.TemporaryDirectory() as home:
        own = {"HELM_CACHE_HOME": home, "HELM_CONFIG_HOME": home, "HELM_DATA_HOME": home, "HOME": home}
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("HELM_", "KUBE"))}
        done = subprocess.run(
            [str(program), *arguments],
            capture_output=True,
            text=True,
            check=False,
            env=environment | own | dict(env or {}),
        )
    if done.returncode:
        raise RefusedError(done.stderr + done.stdout)
    return done.stdout


def render(
    major: int = tools.MAJORS[0],
    values: Path | None = None,
    settings: Mapping[str, str] | None = None,
    release: str = "rel",
    namespace: str = "ns",
    kubernetes: str = "1.33.0",
) -> list[Object]:
    """Render all objects, including hooks. ``settings`` are passed with ``--set``. Raises ``RefusedError``."""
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
    words = (
        ["--values", str(values)] if values else [word for item in GOOD.items() for word in ("--set", "=".join(item))]
    )
    words += [word for item in settings for word in ("--set", "=".join(item))]
    place = ["--namespace", namespace, "--kube-version", kubernetes]
    text = helm(major, "template", release, str(CHART), *place, *words)
    return tuple(document for document in yaml.safe_load_all(text) if document is not None)


def one(objects: Iterable[Object], kind: str, name: str = "") -> Object:
    """Return the only object with this kind and name."""
    found = [each for each in objects if each["kind"] == kind and (not name or each["metadata"]["name"] == name)]
    assert len(found) == 1, [(each["kind"], each["metadata"]["name"]) for each in found]
    return found[0]


def golden(objects: Iterable[Object]) -> str:
    """Serialize objects in a stable order for golden files, abbreviating content copied from files/."""
    ordered = sorted(map(_short, objects), key=lambda each: (each["kind"], each["metadata"]["name"]))
    return yaml.safe_dump_all(ordered, sort_keys=True, width=120)


def _short(each: Object) -> Object:
    match each:
        case {"kind": "PrometheusRule", "spec": spec}:
            assert spec == yaml.safe_load((CHART / "files" / "alerts.yaml").read_text())
            return each | {"spec": "files/alerts.yaml"}
        case {"kind": "ConfigMap", "data": {"durable-streams.json": text}}:
            assert json.loads(text) == json.loads((CHART / "files" / "dashboard.json").read_text())
            return each | {"data": "files/dashboard.json"}
    return each
