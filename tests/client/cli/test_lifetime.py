"""``durable-streams expire``, and a changed lifetime after ``migrate``, and after ``export`` and ``import``."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import pytest

from durable_streams_client import HeadResult, Stream, sync
from durable_streams_client.cli.main import main
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.integration

FUTURE_MS = 32_503_680_000_123
PAST_MS = 1_000_000_000_000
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


def get_properties(stream: sync.Stream) -> tuple[int | None, int | None, str]:
    head = stream.head()
    return head.ttl_s, head.expires_at_ms, head.metadata_json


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


def test_expire_takes_fraction_that_is_whole_seconds(client: sync.Client, target: str) -> None:
    stream = client.stream(uuid4().hex)
    stream.create()
    assert main(["expire", stream.path, "--ttl", "1.1h", "--target", target], {}) == 0
    assert main(["expire", stream.path, "--ttl", "1.1s", "--target", target], {}) == 2
    assert get_lifetime(stream) == (3960, None)


@pytest.mark.parametrize(
    "command", ["expire s", "create s", "fork s t", "import s --json missing.jsonl", "run s -- true"]
)
def test_command_refuses_past_expiry_time(server: Server, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    name, *arguments = command.split()
    just_now = datetime.now(UTC).isoformat(timespec="seconds")
    assert main([name, "--expires-at", just_now, "--target", server.url, *arguments], {}) == 2
    assert f"{just_now!r} is in the past" in capsys.readouterr().err


def test_each_migration_copies_longer_lifetime_and_changed_metadata(
    source_server: Server, source: sync.Client, client: sync.Client, target: str
) -> None:
    stream = source.stream(uuid4().hex)
    stream.create(ttl_s=600, body=b"data", closed=True)
    for change in [
        {"ttl_s": 600},
        {"ttl_s": 600, "metadata": {"kept": 0}},
        {"ttl_s": 600, "metadata": {"kept": False}},
        {"ttl_s": 900, "metadata": {"kept": False, "title": "a"}},
        {"expires_at_ms": FUTURE_MS},
        {"never": True, "metadata": {"kept": True, "title": "a"}},
        {"never": True, "metadata": {"kept": True, "title": "b"}},
    ]:
        stream.set_lifetime(**change)
        assert main(["migrate", source_server.stream(""), stream.path, "--target", target], {}) == 0
        copy = client.stream(stream.path)
        assert get_lifetime(copy) == get_lifetime(stream)
        assert copy.head().metadata_json == stream.head().metadata_json
        assert copy.read_all().data == b"data"


@pytest.mark.parametrize(
    ("lifetime", "change"),
    [
        ({"ttl_s": 600}, {"never": True}),
        ({"ttl_s": 600}, {"ttl_s": 900}),
        ({"ttl_s": 600}, {"expires_at_ms": FUTURE_MS}),
        ({"expires_at_ms": FUTURE_MS}, {"expires_at_ms": FUTURE_MS + 1}),
        ({"ttl_s": 600}, {"ttl_s": 600, "metadata": {"title": "old", "kept": True}}),
    ],
    ids=["never", "longer TTL", "time after TTL", "later time", "other key"],
)
def test_migration_changes_kept_copy_only_with_printed_command(
    source_server: Server,
    source: sync.Client,
    client: sync.Client,
    target: str,
    lifetime: dict[str, Any],
    change: dict[str, Any],
    capsys: pytest.CaptureFixture[str],
) -> None:
    paths = [f"-{uuid4().hex} 100%", uuid4().hex]
    command = ["migrate", "--target", target, "--", source_server.stream(""), *map(quote, paths)]
    for path in paths:
        source.stream(path).create(metadata={"title": "old"}, **lifetime)
    assert main(command, {}) == 0
    kept = {}
    for path in paths:
        client.stream(path).set_lifetime(**change)
        kept[path] = get_properties(client.stream(path))
        source.stream(path).append(b"data")
        source.stream(path).replace_metadata({"title": "new"})

    assert main(command, {}) == 1
    for path in paths:
        assert get_properties(client.stream(path)) == kept[path]
        assert client.stream(path).read_all().data == b"data"

    program, *arguments = shlex.split(capsys.readouterr().err.splitlines()[-1])
    assert program == "durable-streams"
    assert main(arguments, {}) == 0
    for path in paths:
        assert get_properties(client.stream(path)) == get_properties(source.stream(path))


@pytest.fixture
def expiring_source(source: sync.Client, monkeypatch: pytest.MonkeyPatch) -> sync.Stream:
    """Return a stream that disappears after its first HEAD response, whose expiry time has long passed."""
    expiring = source.stream(uuid4().hex)
    expiring.create(body=b"data")
    stream_id = expiring.head().stream_id
    head = Stream.head

    async def head_and_expire(stream: Stream, **options: Any) -> HeadResult:
        info = await head(stream, **options)
        if info.stream_id != stream_id:
            return info
        await stream.delete()
        return replace(info, expires_at_ms=PAST_MS)

    monkeypatch.setattr(Stream, "head", head_and_expire)
    return expiring


def test_migration_skips_source_that_expires_meanwhile(
    source_server: Server, expiring_source: sync.Stream, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["migrate", source_server.stream(""), expiring_source.path, "--target", target], {}) == 0
    assert f"{expiring_source.path}: skipped, because the source has expired" in capsys.readouterr().err


@pytest.mark.parametrize("options", [[], ["--align"]])
def test_migration_reports_kept_copy_of_source_that_expires_meanwhile(
    source_server: Server,
    expiring_source: sync.Stream,
    client: sync.Client,
    target: str,
    options: list[str],
    capsys: pytest.CaptureFixture[str],
) -> None:
    copy = client.stream(expiring_source.path)
    copy.create()
    assert main(["migrate", source_server.stream(""), copy.path, "--target", target, *options], {}) == 1
    assert "the source has expired, and its longer-lived copy may be incomplete" in capsys.readouterr().err
    assert get_lifetime(copy) == (None, None)


def test_migration_does_not_skip_source_that_was_kept_meanwhile(
    source_server: Server, source: sync.Client, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = uuid4().hex
    source.stream(path).create(body=b"data")
    head = Stream.head

    async def head_before_change(stream: Stream) -> HeadResult:
        monkeypatch.undo()
        return replace(await head(stream), expires_at_ms=PAST_MS)

    monkeypatch.setattr(Stream, "head", head_before_change)
    command = ["migrate", source_server.stream(""), path, "--target", target]
    assert main(command, {}) == 1
    assert main(command, {}) == 0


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
