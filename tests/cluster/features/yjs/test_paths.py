"""Tests of the mapping from document URLs to stream paths."""

import pytest

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.features.yjs.paths import Document, document


@pytest.mark.parametrize(
    ("url", "service", "name"),
    [
        (b"notes/docs/plan", "notes", "plan"),
        (b"notes/docs/2026/q1//plan/", "notes", "2026/q1/plan"),
        (b"a%2Db/docs/x%2Fy", "a-b", "x/y"),
        (b"notes/docs/docs/docs", "notes", "docs/docs"),
    ],
)
def test_a_document(url: bytes, service: str, name: str) -> None:
    found = document(url)
    assert found == Document(service, name)
    assert found.log == f"__ds/yjs/{service}/{name}"
    assert found.presence("default").startswith(found.presences)


@pytest.mark.parametrize(
    "url",
    [
        *(b"", b"notes", b"notes/docs", b"notes/docs/", b"/docs/plan", b"a/b/docs/plan", b"notes/documents/plan"),
        *(b"notes/docs/..", b"notes/docs/a/./b", b"notes/docs/foo%2F..%2Fbar", b"notes/docs/a.b", b"n/docs/.awareness"),
        *(
            b"notes/docs/%",
            b"notes/docs/%zz",
            b"notes/docs/%C3%A4",
            b"notes/docs/a b",
            b"notes/docs/%252F",
            b"notes/docs/%2F",
        ),
        *(b"notes/docs/" + b"a" * 257, b"s" * 257 + b"/docs/a"),
    ],
)
def test_no_document(url: bytes) -> None:
    with pytest.raises(BadRequest):
        document(url)


@pytest.mark.parametrize("name", ["", "a/b", "..", "ä", "a" * 257])
def test_no_presence(name: str) -> None:
    with pytest.raises(BadRequest):
        Document("notes", "plan").presence(name)


def test_documents_keep_apart() -> None:
    assert document(b"a/docs/b/c").log != document(b"a-b/docs/c").log
