"""Tests for ``durable-streams migrate`` with Yjs documents."""

import asyncio
from typing import Any

import pytest
from pycrdt import Doc, Text

from durable_streams_client.cli import main
from durable_streams_client.cli.migrate_yjs import BATCH_BYTES, CONTENT_TYPE, find_document
from durable_streams_client.sync import Client
from durable_streams_client.yjs import YjsDocument
from durable_streams_proto import lib0
from tests.support.server_process import LOOPBACK, Server, running_server

STORED = "yjs/old/docs/team/plan/.updates"


@pytest.mark.parametrize(
    ("url_path", "expected"),
    [
        (f"/v1/stream/{STORED}", "old/docs/team/plan"),
        ("/collab/v1/yjs/old/docs/plan", "old/docs/plan"),
        ("/v1/stream/yjs/old/docs/plan", None),
        ("/v1/stream/notes/.updates", None),
    ],
)
def test_finds_document(url_path: str, expected: str | None) -> None:
    assert find_document(url_path) == expected


def migrate(node: Server, source: str, path: str, target: str | None = None) -> int:
    return main.main(["migrate", f"{node.url}{source}", path, "--target", target or node.url], {})


def insert(text: str) -> bytes:
    """Return a length-prefixed update of a new client."""
    doc = Doc[Any]()
    doc.get("notes", type=Text).insert(0, text)
    return lib0.frame(doc.get_update())


async def read_text(node: Server) -> str:
    async with YjsDocument(f"{node.url}/v1/yjs/old", "team/plan") as document:
        return str((await document.read()).get("notes", type=Text))


@pytest.mark.nightly(part="interop")
def test_copies_document_and_resumes(capsys: pytest.CaptureFixture[str]) -> None:
    with running_server("--in-memory") as old, running_server("--in-memory") as new, Client(old.url) as client:
        source = client.stream(STORED, content_type=CONTENT_TYPE)
        source.create(body=insert("a" * BATCH_BYTES) + insert("b"))
        assert migrate(old, "/v1/stream", STORED) == 0
        source.append(insert("c"), close=True)
        assert migrate(old, "/v1/stream", STORED) == 0
        assert migrate(old, "/v1/stream", STORED) == 0
        assert ": 0 new bytes" in capsys.readouterr().out.splitlines()[-1]
        assert migrate(old, "/v1/yjs/old/docs", "team/plan", new.url) == 0
        for node in (old, new):
            assert "".join(sorted(asyncio.run(read_text(node)))) == "a" * BATCH_BYTES + "bc"


@pytest.mark.nightly(part="interop")
def test_refuses_what_would_not_work(capsys: pytest.CaptureFixture[str]) -> None:
    with running_server("--in-memory") as node, Client(node.url) as client:
        client.stream(STORED).create(content_type=CONTENT_TYPE, body=lib0.frame(b"not an update"))
        for source, path, target, message in [
            ("/v1/stream", STORED, None, "must consist of Yjs updates"),
            ("/v1/stream", STORED, f"{LOOPBACK}:{node.ports['grpc']}", "only over HTTP"),
            ("/v1/stream", "yjs/old/docs/plan/.snapshots/1_snapshot", None, "list only yjs/old/docs/plan/.updates"),
            ("/v1/stream", "__ds/subscriptions/jobs", None, "cannot be copied"),
            ("/v1/proxy", "response", None, "cannot be copied"),
        ]:
            assert migrate(node, source, path, target) == 1
            assert message in capsys.readouterr().err
