"""Tests of the container image's metadata, contents, user and size."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.e2e.image import IMAGE_NAME, Container, build, run
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="containers")


@pytest.fixture(scope="module")
def container() -> Iterator[Container]:
    mounted = Container()
    try:
        yield mounted
    finally:
        mounted.remove()


def test_image_has_labels_and_non_root_user() -> None:
    config = json.loads(run("buildah", "inspect", "--type", "image", build()))["OCIv1"]["config"]
    assert config["User"] == "10001:10001"
    assert config["Entrypoint"] == ["durable-streams"]
    assert config["WorkingDir"] == "/data"
    assert set(config["Volumes"]) == {"/data"}
    labels = config["Labels"]
    assert labels["org.opencontainers.image.licenses"] == "Apache-2.0"
    assert re.fullmatch(r"[0-9a-f]{40}|unknown", labels["org.opencontainers.image.revision"])
    chart = (ROOT / "helm" / "durable-streams" / "Chart.yaml").read_text()
    assert f'appVersion: "{labels["org.opencontainers.image.version"]}"' in chart


def test_image_contains_exactly_the_pinned_packages(container: Container) -> None:
    (packages,) = container.root.glob("opt/durable-streams/lib/python3.*/site-packages")
    distributions = (entry.name.removesuffix(".dist-info").rpartition("-") for entry in packages.glob("*.dist-info"))
    installed = {f"{_normalize_name(name)}=={version}" for name, _, version in distributions}
    pinned = (ROOT / "cluster" / "constraints.txt").read_text().splitlines()
    expected = {
        f"{_normalize_name(name)}=={version}"
        for name, _, version in (line.partition("==") for line in pinned)
        if version
    }
    (server_package,) = (entry for entry in installed if entry.startswith("durable-streams-cluster=="))
    assert installed - {server_package} == expected


def _normalize_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def test_image_has_no_build_leftovers(container: Container) -> None:
    root = container.root
    assert not (root / "src").exists()
    assert not (root / "etc" / "pip.conf").exists()
    assert list((root / "var" / "lib" / "apt" / "lists").glob("*Packages*")) == []
    assert not list(root.glob("opt/durable-streams/bin/pip*"))
    data = (root / "data").stat()
    assert (data.st_uid, data.st_gid) == (10001, 10001)


def test_standard_library_is_compiled(container: Container) -> None:
    assert list(container.root.glob("usr/local/lib/python3.14/asyncio/__pycache__/tasks.*.pyc"))


def test_image_contains_web_console(container: Container) -> None:
    static = "durable_streams_cluster/features/console/static"
    (installed,) = container.root.glob(f"opt/durable-streams/lib/python3.*/site-packages/{static}")
    source = ROOT / "cluster" / static
    assert {path.relative_to(installed) for path in installed.rglob("*")} == {
        path.relative_to(source) for path in source.rglob("*")
    }


def test_image_contains_javascript_module(container: Container) -> None:
    module = "durable_streams_cluster/http_api/durable-streams.js"
    (installed,) = container.root.glob(f"opt/durable-streams/lib/python3.*/site-packages/{module}")
    bundle = ROOT / "cluster/durable_streams_cluster/http_api/durable-streams.js"
    assert installed.read_bytes() == bundle.read_bytes()


def test_cli_runs_as_non_root_user() -> None:
    container = run("buildah", "from", "--pull=never", build())
    try:
        output = run("buildah", "run", container, "--", "durable-streams", "serve", "--help")
        assert "--initial-cluster" in output
        uid_and_gid = run(
            "buildah", "run", container, "--", "python3", "-c", "import os; print(os.getuid(), os.getgid())"
        )
        assert uid_and_gid == "10001 10001"
    finally:
        run("buildah", "rm", container)


def test_image_stays_within_size_budget(container: Container) -> None:
    """About 171 MiB: 16 for cryptography, 15 for obstore, 13 for psycopg and 11 for boto3. Python is not included."""
    size = int(run("du", "-sb", str(container.root / "opt")).split()[0])
    assert size < 176 * 2**20, f"/opt in {IMAGE_NAME} is {size >> 20} MiB"
