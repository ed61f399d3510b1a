"""Tests for ``durable-streams migrate``, from the reference server to a node that requires authentication."""

import bisect
import io
import json
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote
from uuid import uuid4

import httpx
import pytest

from durable_streams_client import InvalidJsonError, Stream, tokens
from durable_streams_client.cli import main
from durable_streams_client.cli.migrate import APPEND_BYTES
from durable_streams_client.sync import Client
from durable_streams_client.transport.http.aiohttp_client import AiohttpClient
from durable_streams_client.transport.http.exchange import Request, StreamedResponse
from tests.support.server_process import LOOPBACK, ReferenceServer, Server, clean_environment, running, running_server

pytestmark = pytest.mark.integration

KEY = "a-signing-key-for-the-migration-tests"
JSON = "application/json"
TEXT = "text/plain"
KILL_AFTER_SECOND_APPEND = """
import itertools, os, signal
from durable_streams_client import Stream
from durable_streams_client.cli.main import main

append, count = Stream.append, itertools.count(1)

async def append_and_die(*args, **kwargs):
    result = await append(*args, **kwargs)
    if next(count) == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return result

Stream.append = append_and_die
main()
"""


@dataclass
class Migration:
    source: Client
    target: Client
    arguments: list[str]

    def run(self, *arguments: str) -> int:
        return main.main([*self.arguments, *arguments], {})


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(ReferenceServer(tmp_path_factory.mktemp("reference"), durable=False)) as server:
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("auth") / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as server:
        yield server


@pytest.fixture(scope="module", params=["http", "grpc"])
def migration(request: pytest.FixtureRequest, reference: Server, node: Server) -> Iterator[Migration]:
    address = node.url if request.param == "http" else f"{LOOPBACK}:{node.ports['grpc']}"
    token = tokens.mint(KEY, read="*", create="*", append="*")
    with Client(reference.url) as source, Client(address, token=tokens.mint(KEY, all="*")) as target:
        yield Migration(source, target, ["migrate", reference.stream(""), "--target", address, "--token", token])


@pytest.fixture
def path() -> str:
    return uuid4().hex


def test_copies_data_and_properties(migration: Migration, path: str, tmp_path: Path) -> None:
    paths = [f"{path}/{name}" for name in ("json", "binary", "empty", "fork")]
    messages, binary, empty = map(migration.source.stream, paths[:3])
    messages.create(content_type=JSON, body=b'[[1,2],[],"a\\n,]",null,{"b":1}]', ttl_s=3600)
    binary.create(content_type="image/png", body=bytes(range(256)), expires_at_ms=32_503_680_000_000, closed=True)
    empty.create(content_type="text/plain; charset=utf-8", closed=True)
    messages.fork(paths[3]).append("forked")
    (tmp_path / "paths").write_text("\n".join(paths) + "\n")

    def describe(client: Client, path: str) -> object:
        info = client.stream(path).head()
        page = client.stream(path).read_all()
        return info.content_type, info.closed, info.ttl_s, info.expires_at_ms, page.data

    for _ in range(2):
        assert migration.run("--paths-from", str(tmp_path / "paths")) == 0
        for copied in paths:
            assert describe(migration.target, copied) == describe(migration.source, copied)
    assert migration.target.stream(paths[0]).head().ttl_s == 3600
    assert migration.target.stream(paths[1]).head().expires_at_ms == 32_503_680_000_000


def test_reads_paths_from_standard_input(migration: Migration, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    migration.source.stream(path).create(content_type=TEXT, body=b"copied")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(f"{path}\r\n".encode())))
    assert migration.run("--paths-from", "-") == 0
    assert migration.target.stream(path).read_all().data == b"copied"


def test_reader_continues_from_printed_offset_after_source_grows(
    migration: Migration, path: str, capsys: pytest.CaptureFixture[str]
) -> None:
    source = migration.source.stream(path, content_type=JSON)
    source.create(body={"type": "user", "key": "ann", "value": {}, "headers": {"operation": "insert"}})
    assert migration.run(path, "-o", "json") == 0
    result = json.loads(capsys.readouterr().out)
    assert result["sourceOffset"] == source.head().offset
    source.append("last", close=True)
    assert migration.run(path) == 0
    page = migration.target.stream(path).read(result["offset"])
    assert (page.json(), page.closed) == (["last"], True)


@pytest.mark.parametrize("content_type", [JSON, "application/octet-stream"])
def test_resumes_after_sigkill(migration: Migration, path: str, content_type: str) -> None:
    data = random.Random(0).randbytes(1_500_000)  # One page on the source, and two on the target.
    if content_type == JSON:
        data = b"[%b]" % b",".join(b'"%01000d"' % number for number in range(1500))
    migration.source.stream(path).create(content_type=content_type, body=data, closed=True)
    command = [sys.executable, "-c", KILL_AFTER_SECOND_APPEND, *migration.arguments, path]
    assert subprocess.run(command, env=clean_environment(), timeout=120, check=False).returncode == -signal.SIGKILL
    assert not migration.target.stream(path).head().closed
    for _ in range(2):
        assert migration.run(path) == 0
        assert migration.target.stream(path).read_all().data == data


def test_delayed_append_of_earlier_run_is_not_duplicated(
    migration: Migration, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="once")
    append = Stream.append

    async def append_twice(*args: Any, **kwargs: Any) -> object:
        await append(*args, **kwargs)
        return await append(*args, **kwargs)

    monkeypatch.setattr(Stream, "append", append_twice)
    assert migration.run(path) == 1
    assert migration.run(path) == 0
    assert migration.target.stream(path).read().data == b"once"


def test_does_not_read_stream_that_it_has_created(
    migration: Migration, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="data")
    head = Stream.head
    lookups = []

    async def record(stream: Stream) -> object:
        lookups.append(stream.path)
        return await head(stream)

    monkeypatch.setattr(Stream, "head", record)
    assert migration.run(path) == 0
    assert lookups == [path, path], "one lookup on each server"


@pytest.mark.parametrize(("written", "status", "expected"), [("on", 0, "once"), ("once", 0, "once"), ("x", 1, "x")])
def test_verifies_stream_that_another_run_has_just_created(
    migration: Migration, path: str, monkeypatch: pytest.MonkeyPatch, written: str, status: int, expected: str
) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="once")
    create = Stream.create

    async def create_after_other_run(stream: Stream, **options: Any) -> object:
        await create(stream, **options)
        await stream.append(written)
        return await create(stream, **options)

    monkeypatch.setattr(Stream, "create", create_after_other_run)
    assert migration.run(path) == status
    assert migration.target.stream(path).read().text() == expected


def test_appends_end_at_character_boundaries(migration: Migration, path: str) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="\u20ac" * APPEND_BYTES)
    assert migration.run(path) == 0
    assert set(migration.target.stream(path).read(limit=1).text()) == {"\u20ac"}


@pytest.mark.parametrize(
    ("content_type", "body", "expected"),
    [(JSON, b"[1,3,4]", "has other data"), (JSON, b"[1]", "has other data"), (TEXT, b"1", "has the content type")],
)
def test_rejects_recreated_source(
    migration: Migration, path: str, capsys: pytest.CaptureFixture[str], content_type: str, body: bytes, expected: str
) -> None:
    source = migration.source.stream(path)
    source.create(content_type=JSON, body=b"[1,2]")
    assert migration.run(path) == 0
    source.delete()
    source.create(content_type=content_type, body=body)
    assert migration.run(path) == 1
    assert expected in capsys.readouterr().err
    assert migration.target.stream(path).read().json() == [1, 2]


def test_reports_each_failure_and_copies_the_other_streams(
    migration: Migration, path: str, capsys: pytest.CaptureFixture[str]
) -> None:
    missing, other, closed, trimmed, good = paths = [f"{path}/{number}" for number in range(5)]
    for existing in paths[1:]:
        migration.source.stream(existing).create(content_type=TEXT, body="data")
    migration.target.stream(other).create(content_type=TEXT, body="x")
    migration.target.stream(closed).create(content_type=TEXT, body="data", closed=True)
    tail = migration.target.stream(trimmed).create(content_type=TEXT, body="data").next_offset
    migration.target.stream(trimmed).trim(before=tail)
    assert migration.run(*paths) == 1
    output = capsys.readouterr().err
    assert f"{missing}: the source has no such stream" in output
    assert f"{other}: the target stream has other data" in output
    assert f"{closed}: the target stream is closed" in output
    assert f"{trimmed}: the target stream has been trimmed" in output
    assert "copied 1 of 5 streams" in output
    assert [migration.target.stream(each).read().data for each in (other, trimmed, good)] == [b"x", b"", b"data"]


def test_each_server_receives_only_its_own_token(
    migration: Migration, reference: Server, path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="data")
    (tmp_path / "token").write_text("source-token\n")
    send = AiohttpClient.send
    sent = set[tuple[bool, bytes | None]]()

    async def record(client: AiohttpClient, request: Request) -> StreamedResponse:
        sent.add((request.url.startswith(f"{reference.url}/"), dict(request.headers).get(b"authorization")))
        return await send(client, request)

    monkeypatch.setattr(AiohttpClient, "send", record)
    assert migration.run(path) == 0
    assert migration.run(path, "--source-token-file", str(tmp_path / "token")) == 0
    assert {header for is_source, header in sent if is_source} == {None, b"Bearer source-token"}
    assert (False, b"Bearer source-token") not in sent


def test_copies_from_root_of_source(migration: Migration, reference: Server, path: str) -> None:
    httpx.put(f"{reference.url}/{path}", content=b"data", headers={"content-type": TEXT}).raise_for_status()
    assert main.main(["migrate", reference.url, path, *migration.arguments[2:]], {}) == 0
    assert migration.target.stream(path).read().data == b"data"


def test_copies_paged_source_with_token_and_metadata(
    migration: Migration, node: Server, path: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = migration.target.stream(f"old/{path}", content_type=TEXT)
    source.create(metadata={"title": "kept"})
    for letter in "abc":
        source.append(letter * 700_000)
    arguments = ["migrate", node.stream("old"), path, *migration.arguments[2:]]
    assert main.main(arguments, {}) == 1
    assert "cannot read the source" in capsys.readouterr().err
    (tmp_path / "token").write_text(tokens.mint(KEY, read="old/"), encoding="utf-8-sig")
    for _ in range(2):
        assert main.main([*arguments, "--source-token-file", str(tmp_path / "token")], {}) == 0
        assert migration.target.stream(path).read_all().data == source.read_all().data
    assert migration.target.stream(path).head().metadata == {"title": "kept"}


def test_copies_literal_and_encoded_paths(migration: Migration, reference: Server, path: str) -> None:
    names = ["run:1", "a@b+c=d,e", "run%3A2", "a%20b:c", "(a%40b)", "%25%3F%23", "runs%2F1", "l%c3%a9", "pi|pe"]
    for name in names:
        httpx.put(f"{reference.stream(path)}/{name}", content=name, headers={"content-type": TEXT}).raise_for_status()
    paths = [f"{path}/{name}" for name in names]
    assert migration.run(*paths) == 0
    assert [migration.target.stream(unquote(each)).read().text() for each in paths] == names


@pytest.mark.parametrize(
    ("paths", "message"),
    [(["run:1", "run%3A1"], "run:1 and run%3A1 are one stream"), (["50%ff"], "write a percent sign as %25")],
)
def test_rejects_paths_without_distinct_target(
    migration: Migration, paths: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert migration.run(*paths) == 2
    assert message in capsys.readouterr().err


def test_prints_url_of_missing_stream(
    migration: Migration, reference: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    assert migration.run("missing:1") == 1
    url = reference.stream("missing")
    assert f"at {url}:1;" in capsys.readouterr().err


def test_follows_redirects_of_source(migration: Migration, reference: Server, path: str) -> None:
    class Follower(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(307)
            self.send_header("location", f"{reference.url}{self.path}")
            self.end_headers()

        do_HEAD = do_GET  # noqa: N815

    migration.source.stream(path).create(content_type=TEXT, body="data")
    with ThreadingHTTPServer((LOOPBACK, 0), Follower) as follower:
        threading.Thread(target=follower.serve_forever, args=(0.01,)).start()
        source = f"http://{LOOPBACK}:{follower.server_port}/v1/stream"
        try:
            assert main.main(["migrate", source, path, *migration.arguments[2:]], {}) == 0
        finally:
            follower.shutdown()
    assert migration.target.stream(path).read().data == b"data"


def test_ignores_byte_order_mark_in_path_list(migration: Migration, path: str, tmp_path: Path) -> None:
    migration.source.stream(path).create(content_type=TEXT, body="data")
    (tmp_path / "paths").write_text(f"{path}\r\n", encoding="utf-8-sig")
    assert migration.run("--paths-from", str(tmp_path / "paths")) == 0
    assert migration.target.stream(path).read().data == b"data"


def test_names_fix_for_oversized_message(migration: Migration, path: str, capsys: pytest.CaptureFixture[str]) -> None:
    body = b'["%b"]' % (b"x" * (17 << 20))
    migration.source.stream(path).create(content_type=JSON, body=body)
    assert migration.run(path) == 1
    assert f"raise max-append-bytes to at least {len(body)}" in capsys.readouterr().err


def test_copies_and_verifies_any_json_that_node_accepts(
    migration: Migration, node: Server, path: str, tmp_path: Path
) -> None:
    token = tokens.mint(KEY, all="*")
    (tmp_path / "token").write_text(token)
    with Client(node.url, token=token) as client:
        probe = client.stream(f"probe/{path}", content_type=JSON)
        probe.create()

        def is_rejected(depth: int) -> bool:
            try:
                probe.append(nest(depth))
            except InvalidJsonError:
                return True
            return False

        deepest = nest(bisect.bisect(range(200_000), False, key=is_rejected) - 1)
        event = b'{"value":[%b,1e99999,"\\ud800"],"headers":{"operation":"insert"}}' % (b"9" * 5000)
        source = client.stream(f"old/{path}", content_type=JSON)
        source.create()
        for message in (event, event.replace(b'"\\ud800"', nest(150)), b"[[1]]", deepest):
            source.append(message)
    arguments = ["migrate", node.stream("old/"), path, "--source-token-file", str(tmp_path / "token")]
    for _ in range(2):
        assert main.main([*arguments, *migration.arguments[2:]], {}) == 0
    assert migration.target.stream(path).read_all().data.endswith(b",[1],%b]" % deepest)


def nest(depth: int) -> bytes:
    return b'{"a":' * depth + b"1" + b"}" * depth
