"""``durable-streams expire``, and a changed lifetime after ``migrate``, and after ``export`` and ``import``."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import Stream, sync
from durable_streams_client.cli.main import main
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.integration

FUTURE_MS = 32_503_680_000_123
LIFETIMES = [{"expires_at_ms": FUTURE_MS}, {"ttl_s": 900}, {"never": True}]


@pytest.fixture(scope="module")
def source_server() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        yield server


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", prefixes="tmp/ ttl=1h") as server:
        yield server


@pytest.fixture
def source(source_server: Server) -> Iterator[sync.Client]:
    with sync.Client(source_server.url) as client:
        yield client


@pytest.fixture
def client(target: str) -> Iterator[sync.Client]:
    with sync.Client(target) as client:
        yield client


def get_lifetime(stream: sync.Stream) -> tuple[int | None, int | None]:
    head = stream.head()
    return head.ttl_s, head.expires_at_ms


def test_expire_changes_and_removes_lifetime(client: sync.Client, target: str) -> None:
    stream = client.stream(uuid4().hex)
    command = ["expire", stream.path, "--target", target]
    assert main([*command, "--never"], {}) == 3
    stream.create(closed=True)
    for options, lifetime in [
        (["--ttl", "7d"], (604_800, None)),
        (["--expires-at", "3000-01-01T00:00:00.123Z"], (None, FUTURE_MS)),
        (["--never"], (None, None)),
    ]:
        assert main([*command, *options], {}) == 0
        assert get_lifetime(stream) == lifetime
    assert main(command, {}) == 2
    assert main([*command, "--ttl", "1h", "--never"], {}) == 2


def test_each_migration_copies_current_lifetime(
    source_server: Server, source: sync.Client, client: sync.Client, target: str
) -> None:
    stream = source.stream(uuid4().hex)
    stream.create(ttl_s=600, body=b"data", closed=True)
    for lifetime in [*LIFETIMES, {"ttl_s": 60}, {"never": True, "metadata": {"kept": True}}]:
        stream.set_lifetime(**lifetime)
        assert main(["migrate", source_server.stream(""), stream.path, "--target", target], {}) == 0
        copy = client.stream(stream.path)
        assert get_lifetime(copy) == get_lifetime(stream)
        assert copy.head().metadata == stream.head().metadata
        assert copy.read_all().data == b"data"


def test_migration_does_not_expire_copy_that_was_kept(
    source_server: Server, source: sync.Client, client: sync.Client, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = uuid4().hex
    source.stream(path).create(ttl_s=600)
    command = ["migrate", source_server.stream(""), path, "--target", target]
    assert main(command, {}) == 0
    client.stream(path).set_lifetime(never=True, metadata={"kept": True})
    assert main(command, {}) == 1
    assert "may have kept it" in capsys.readouterr().err
    assert get_lifetime(client.stream(path)) == (None, None)


def test_default_ttl_of_target_does_not_expire_kept_stream(
    source_server: Server, source: sync.Client, client: sync.Client, target: str
) -> None:
    stream = source.stream(f"tmp/{uuid4().hex}")
    stream.create(ttl_s=600)
    stream.set_lifetime(never=True)
    assert main(["migrate", source_server.stream(""), stream.path, "--target", target], {}) == 0
    assert get_lifetime(client.stream(stream.path)) == (None, None)


def test_migration_leaves_lifetime_of_unrelated_target(
    source_server: Server, source: sync.Client, client: sync.Client, target: str
) -> None:
    path = uuid4().hex
    source.stream(path).create(ttl_s=600, body=b"source")
    client.stream(path).create(body=b"target")
    assert main(["migrate", source_server.stream(""), path, "--target", target], {}) == 1
    assert get_lifetime(client.stream(path)) == (None, None)


def test_migration_continues_copy_that_concurrent_run_created_with_older_lifetime(
    source_server: Server, source: sync.Client, client: sync.Client, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = uuid4().hex
    source.stream(path).create(ttl_s=900, body=b"data")
    create = Stream.create

    async def create_second(stream: Stream, **options: Any) -> object:
        await create(stream, **options | {"ttl_s": 600})
        return await create(stream, **options)

    monkeypatch.setattr(Stream, "create", create_second)
    assert main(["migrate", source_server.stream(""), path, "--target", target], {}) == 0
    assert get_lifetime(client.stream(path)) == (900, None)
    assert client.stream(path).read_all().data == b"data"


@pytest.mark.parametrize("lifetime", LIFETIMES)
def test_import_takes_option_that_export_prints(
    client: sync.Client, target: str, lifetime: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stream = client.stream(uuid4().hex, content_type="application/json")
    stream.create(ttl_s=600, body=1)
    stream.set_lifetime(**lifetime)
    file = str(tmp_path / "export")
    assert main(["export", stream.path, "-f", file, "--target", target], {}) == 0
    option = re.findall(r"--(?:ttl|expires-at) \S+", capsys.readouterr().err)
    copy = client.stream(f"{stream.path}-copy")
    command = ["import", copy.path, file, "--target", target]
    assert main([*command, "--json", *"".join(option).split()], {}) == 0
    assert get_lifetime(copy) == get_lifetime(stream)
    assert main([*command, "--ttl", "1h"], {}) != 0
    assert "--ttl applies when the stream is created" in capsys.readouterr().err
