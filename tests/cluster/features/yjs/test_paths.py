"""Tests of the mapping from document URLs to stream paths."""

import pytest

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.features.yjs.paths import Document, check_awareness_name, parse_document


@pytest.mark.parametrize(
    ("url", "service", "name"),
    [
        (b"notes/docs/plan", "notes", "plan"),
        (b"notes/docs/2026/q1//plan/", "notes", "2026/q1/plan"),
        (b"a%2Db/docs/x%2Fy", "a-b", "x/y"),
        (b"notes/docs/docs/docs", "notes", "docs/docs"),
    ],
)
def test_parses_document_url(url: bytes, service: str, name: str) -> None:
    parsed = parse_document(url)
    assert parsed == Document(service, name)
    assert parsed.log_path == f"__ds/yjs/{service}/{name}"
    assert parsed.awareness_path("1", "default").startswith(parsed.awareness_prefix)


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
def test_rejects_invalid_document_url(url: bytes) -> None:
    with pytest.raises(BadRequest):
        parse_document(url)


@pytest.mark.parametrize("name", ["", "a/b", "..", "ä", "a" * 257])
def test_rejects_invalid_awareness_name(name: str) -> None:
    with pytest.raises(BadRequest):
        check_awareness_name(name)


def test_different_documents_have_different_streams() -> None:
    assert parse_document(b"a/docs/b/c").log_path != parse_document(b"a-b/docs/c").log_path


@pytest.mark.parametrize("service", ["notes.example", ".awareness", "a..b"])
def test_accepts_dots_in_service_name(service: str) -> None:
    assert parse_document(f"{service}/docs/d".encode()) == Document(service, "d")


@pytest.mark.parametrize("service", [b".", b"..", b"%2e%2E", b"a%2Fb"])
def test_rejects_service_name_that_aliases_another_path(service: bytes) -> None:
    with pytest.raises(BadRequest, match="service name"):
        parse_document(service + b"/docs/d")
