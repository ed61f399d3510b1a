"""Tests of the container image's metadata, contents, user and size."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.e2e.kubernetes.image import NAME, Container, build, run
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="containers")


@pytest.fixture(scope="module")
def container() -> Iterator[Container]:
    made = Container()
    try:
        yield made
    finally:
        made.remove()


def test_it_says_what_it_is_and_runs_as_nobody() -> None:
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


def test_it_has_the_versions_that_are_pinned_and_no_other_packages(container: Container) -> None:
    (packages,) = container.root.glob("opt/durable-streams/lib/python3.*/site-packages")
    named = (each.name.removesuffix(".dist-info").rpartition("-") for each in packages.glob("*.dist-info"))
    found = {f"{_plain(name)}=={version}" for name, _, version in named}
    pinned = (ROOT / "cluster" / "constraints.txt").read_text().splitlines()
    wanted = {f"{_plain(name)}=={version}" for name, _, version in (line.partition("==") for line in pinned) if version}
    (own,) = (each for each in found if each.startswith("durable-streams-cluster=="))
    assert found - {own} == wanted


def _plain(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def test_nothing_of_the_build_stays(container: Container) -> None:
    root = container.root
    assert not (root / "src").exists()
    assert not (root / "etc" / "pip.conf").exists()
    assert list((root / "var" / "lib" / "apt" / "lists").glob("*Packages*")) == []
    assert not list(root.glob("opt/durable-streams/bin/pip*"))
    data = (root / "data").stat()
    assert (data.st_uid, data.st_gid) == (10001, 10001)


def test_the_command_in_it_answers() -> None:
    container = run("buildah", "from", "--pull=never", build())
    try:
        said = run("buildah", "run", container, "--", "durable-streams", "serve", "--help")
        assert "--initial-cluster" in said
        who = run("buildah", "run", container, "--", "python3", "-c", "import os; print(os.getuid(), os.getgid())")
        assert who == "10001 10001"
    finally:
        run("buildah", "rm", container)


def test_it_is_no_larger_than_it_was(container: Container) -> None:
    """About 122 MiB on top of the base image and Debian's Python, including 16 for cryptography and 11 for S3."""
    size = int(run("du", "-sb", str(container.root / "opt")).split()[0])
    assert size < 125 * 2**20, f"/opt in {NAME} is {size >> 20} MiB"
