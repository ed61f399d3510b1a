"""Fixtures that give each test its own prefix in one SeaweedFS server."""

import shutil
import uuid
from collections.abc import Callable, Iterator

import pytest

from tests.e2e.bucket.proxy import FaultyProxy, running_proxy
from tests.support.seaweedfs import BUCKET, SeaweedFs, running_seaweedfs


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeaweedFs]:
    folder = tmp_path_factory.mktemp("seaweedfs")
    with running_seaweedfs(folder) as server:
        yield server
    shutil.rmtree(folder)


@pytest.fixture
def bucket(seaweedfs: SeaweedFs, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty prefix, and give the test's child processes access to it."""
    for name, value in seaweedfs.environment().items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{uuid.uuid4().hex}"


@pytest.fixture
def proxy(seaweedfs: SeaweedFs, bucket: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyProxy]:
    """Put a proxy between the test's child processes and the bucket."""
    with running_proxy(seaweedfs.port) as started:
        for name, value in seaweedfs.environment(started.server_port).items():
            monkeypatch.setenv(name, value)
        yield started


@pytest.fixture
def report(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Return a function that prints a test's figures even if the test passes."""

    def print_figures(text: str) -> None:
        with capsys.disabled():
            print(f"\n{text}", flush=True)

    return print_figures
