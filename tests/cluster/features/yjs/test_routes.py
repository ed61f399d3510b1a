"""Tests of all document and awareness operations and their errors, over plain HTTP (YJS-PROTOCOL 4 to 10)."""

import gzip
import itertools
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from durable_streams_proto import lib0 as frames
from tests.client.yjs.writers import Writer, contents
from tests.cluster.features.yjs.harness import (
    COMPACTION_THRESHOLD_BYTES,
    CompactingServer,
    DocumentClient,
    HttpResponse,
)
from tests.support.server_process import running, wait_until

pytestmark = pytest.mark.integration

BINARY = "application/octet-stream"
START = "0000000000000000_0000000000000000"
_names = map("doc-{}".format, itertools.count())


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DocumentClient]:
    with running(CompactingServer(Path(tmp_path_factory.mktemp("server")))) as server:
        document_client = DocumentClient(server)
        yield document_client
        document_client.close()


@pytest.fixture
def doc(client: DocumentClient) -> str:
    """Create an empty document and return its name."""
    name = next(_names)
    assert client("PUT", name).status == 201
    return name


def write(client: DocumentClient, doc: str, size: int, client_id: int = 1) -> Writer:
    """Post at least ``size`` bytes of updates from a new Yjs client, one update per request."""
    updates = list[bytes]()
    rng = Random(client_id)
    writer = Writer(client_id, updates)
    while sum(map(len, updates)) < size:
        writer.text.insert(0, "".join(rng.choices("abcdefgh", k=50)))
        response = client("POST", doc, frames.frame(updates[-1]))
        assert response.status == 204, response
    return writer


def read(client: DocumentClient, doc: str, offset: str = "-1") -> Writer:
    """Read a document from an offset to its tail into a new Yjs client."""
    reader = Writer(9, [])
    while True:
        response = client("GET", f"{doc}?offset={offset}")
        assert response.status == 200, response
        reader.apply(frames.split(response.body))
        offset = response.next_offset
        if "stream-up-to-date" in response.headers:
            return reader


def wait_for_snapshot(client: DocumentClient, doc: str, previous: str = "") -> str:
    """Wait for a snapshot other than ``previous``, and return its offset."""
    snapshot_offset = ""

    def has_new_snapshot() -> bool:
        nonlocal snapshot_offset
        location = client("GET", f"{doc}?offset=snapshot").headers["location"]
        snapshot_offset = location.partition("offset=")[2]
        return snapshot_offset not in {"-1", previous}

    wait_until(has_new_snapshot, "the document was not compacted")
    return snapshot_offset


def assert_error(response: HttpResponse, status: int, code: str) -> None:
    assert (response.status, response.code) == (status, code), response


# ------------------------------------------------------------------------------------------------------------ documents


def test_create_is_idempotent(client: DocumentClient) -> None:
    name = next(_names)
    created = client("PUT", name)
    assert (created.status, created.next_offset, created.headers["location"][-len(name) :]) == (201, START, name)
    assert client("PUT", name).status == client("PUT", name, Content_Type=BINARY).status == 200
    assert_error(client("PUT", name, Content_Type="text/plain"), 400, "INVALID_REQUEST")
    assert client("HEAD", name).headers["content-type"] == BINARY
    assert client("HEAD", f"{name}?awareness=default").status == 200


def test_create_acknowledges_updates_only_if_it_stores_them(client: DocumentClient) -> None:
    name = next(_names)
    updates = list[bytes]()
    Writer(1, updates).text += "first"
    Writer(2, updates).text += "second"
    assert client("PUT", name, frames.frame(updates[0])).status == 201
    assert_error(client("PUT", name, frames.frame(updates[1])), 409, "INVALID_REQUEST")
    assert str(read(client, name).text) == "first"


def test_missing_document_returns_404(client: DocumentClient) -> None:
    name = next(_names)
    for method, query in itertools.product(("GET", "POST", "DELETE"), ("", "?awareness=default", "?awareness=more")):
        assert_error(client(method, name + query, b"\xff" if method == "POST" else b""), 404, "DOCUMENT_NOT_FOUND")
    assert_error(client("PUT", f"{name}?awareness=more"), 404, "DOCUMENT_NOT_FOUND")
    assert_error(client("GET", f"{name}?offset=snapshot"), 404, "DOCUMENT_NOT_FOUND")
    assert_error(client("GET", f"{name}?offset={START}_snapshot"), 404, "DOCUMENT_NOT_FOUND")
    assert client("HEAD", name).status == 404


@pytest.mark.parametrize(
    "path",
    [
        *("", "..", "a/../b", "a/./b", "foo%2F..%2Fbar", "a.b", ".awareness", "%zz", "a%20b", "%E4", "a" * 257),
        *("?awareness=default", "../documents/a"),
    ],
)
def test_rejects_invalid_document_path(client: DocumentClient, path: str) -> None:
    for method in ("PUT", "GET", "POST", "DELETE"):
        assert_error(client(method, path), 400, "INVALID_REQUEST")


def test_rejects_bounded_reads(client: DocumentClient, doc: str) -> None:
    for query in ("?tail=1", "?offset=-1&limit=1", "?awareness=default&offset=-1&tail=1"):
        assert_error(client("GET", doc + query), 400, "INVALID_REQUEST")


def test_rejects_unsupported_method(client: DocumentClient, doc: str) -> None:
    for query in ("", "?awareness=default"):
        response = client("PATCH", doc + query)
        assert_error(response, 405, "INVALID_REQUEST")
        assert "POST" in response.headers["allow"]


def test_catch_up_and_long_poll_return_updates(client: DocumentClient, doc: str) -> None:
    writer = write(client, doc, 300)
    assert contents(read(client, doc).doc) == contents(writer.doc)
    content = client("GET", f"{doc}?offset=-1").body
    for live in ("true", "long-poll"):
        polled = client("GET", f"{doc}?offset={START}&live={live}")
        assert (polled.status, polled.body) == (200, content)
        assert "stream-cursor" in polled.headers
    assert client("GET", f"{doc}?offset=now").body == b""


@pytest.mark.parametrize("body", [b"", b"\1", b"\3\0\0", b"\1\xff", b"\2\0\0\5", b"\3\0\0\0", b"\xff" * 12])
def test_malformed_updates_are_not_stored(client: DocumentClient, doc: str, body: bytes) -> None:
    assert_error(client("POST", doc, body), 400, "INVALID_REQUEST")
    assert client("HEAD", doc).next_offset == START
    if body:
        assert_error(client("PUT", next(_names), body), 400, "INVALID_REQUEST")


def test_validates_large_update(client: DocumentClient, doc: str) -> None:
    updates = list[bytes]()
    Writer(1, updates).text += "a" * 100_000
    assert client("POST", doc, frames.frame(updates[0])).status == 204
    assert_error(client("POST", doc, frames.frame(b"\xff" + updates[0])), 400, "INVALID_REQUEST")


def test_multi_page_document_is_read_in_one_response(client: DocumentClient, doc: str) -> None:
    """The browser client reports the document as synced after the first response."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for number in range(4):
        writer.text.insert(0, f"{number}" * 600_000)
        assert client("POST", doc, frames.frame(updates[-1])).status == 204
    response = client("GET", f"{doc}?offset=-1")
    assert response.status == 200
    reader = Writer(9, [])
    reader.apply(frames.split(response.body))
    assert len(response.body) > 2_400_000
    assert contents(reader.doc) == contents(writer.doc)


def test_document_stays_open_after_client_disconnects(client: DocumentClient, doc: str) -> None:
    """The browser client closes the stream on disconnect, and restarts its sequence at 0 on reconnect."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for connection in range(2):
        producer = {"Producer_Id": f"{doc}-1", "Producer_Epoch": "0"}
        for seq in range(2):
            writer.text += f"{connection}{seq} "
            response = client("POST", doc, frames.frame(updates[-1]), **producer, Producer_Seq=str(seq))
            assert (response.status, response.headers["producer-seq"]) == (200, str(seq))
        assert client("POST", doc, **producer, Producer_Seq="2", Stream_Closed="true").status == 204
    assert str(read(client, doc).text) == "00 01 10 11 "
    assert "stream-closed" not in client("HEAD", doc).headers


# ------------------------------------------------------------------------------------------------------------ snapshots


def test_snapshot_redirect_read_and_replacement(client: DocumentClient, doc: str) -> None:
    redirect = client("GET", f"{doc}?offset=snapshot&more=yes")
    assert (redirect.status, redirect.headers["location"]) == (307, "?offset=-1&more=yes")
    assert redirect.headers["cache-control"] == "private, max-age=5"
    writer = write(client, doc, 3 * COMPACTION_THRESHOLD_BYTES)
    first = wait_for_snapshot(client, doc)
    snapshot = client("GET", f"{doc}?offset={first}")
    assert (snapshot.status, snapshot.headers["content-type"]) == (200, BINARY)
    generation, position = first.removesuffix("_snapshot").split("_")
    assert snapshot.next_offset == f"{generation}_{int(position) + 1:016}"
    reader = read(client, doc, snapshot.next_offset)
    reader.apply([snapshot.body])
    assert contents(reader.doc) == contents(writer.doc) == contents(read(client, doc).doc)
    other = write(client, doc, 3 * len(snapshot.body), client_id=2)
    wait_for_snapshot(client, doc, previous=first)
    assert_error(client("GET", f"{doc}?offset={first}"), 404, "SNAPSHOT_NOT_FOUND")
    other.apply([writer.doc.get_update()])
    assert contents(read(client, doc).doc) == contents(other.doc)


def test_compresses_catch_up_read_with_its_own_etag(client: DocumentClient, doc: str) -> None:
    updates = list[bytes]()
    Writer(1, updates).text.insert(0, "a" * 1200)  # Large enough for compression, and too small for compaction.
    client("POST", doc, frames.frame(updates[-1]))
    plain = client("GET", doc)
    compressed = client("GET", doc, Accept_Encoding="gzip", If_None_Match=plain.headers["etag"])
    assert (compressed.headers["content-encoding"], gzip.decompress(compressed.body)) == ("gzip", plain.body)
    cached = client("GET", doc, Accept_Encoding="gzip", If_None_Match=compressed.headers["etag"])
    assert (cached.status, cached.headers.get("content-encoding")) == (304, None)
    assert {response.headers["vary"] for response in (plain, compressed, cached)} == {"accept-encoding"}
    assert_error(client("GET", doc, Accept_Encoding="*;q=0"), 406, "INVALID_REQUEST")


def test_compresses_snapshot(client: DocumentClient, doc: str) -> None:
    write(client, doc, COMPACTION_THRESHOLD_BYTES + 100)
    url = f"{doc}?offset={wait_for_snapshot(client, doc)}"
    plain = client("GET", url)
    compressed = client("GET", url, Accept_Encoding="gzip, identity;q=0")
    assert (compressed.headers["content-encoding"], gzip.decompress(compressed.body)) == ("gzip", plain.body)
    assert plain.headers["vary"] == compressed.headers["vary"] == "accept-encoding"


def test_reader_inside_compacted_prefix_misses_no_update(client: DocumentClient, doc: str) -> None:
    writer = write(client, doc, COMPACTION_THRESHOLD_BYTES // 2)
    partial_reader = read(client, doc)
    offset = client("HEAD", doc).next_offset
    writer.apply([write(client, doc, 3 * COMPACTION_THRESHOLD_BYTES, client_id=2).doc.get_update()])
    wait_for_snapshot(client, doc)
    partial_reader.apply([read(client, doc, offset).doc.get_update()])
    assert contents(partial_reader.doc) == contents(writer.doc)


def test_slow_read_survives_concurrent_compaction(client: DocumentClient, doc: str) -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for letter in "abcdefgh":
        writer.text.insert(0, 600_000 * letter)
        assert client("POST", doc, frames.frame(updates[-1])).status == 204
    with client.slow_get(f"{doc}?offset=-1") as response:
        del updates[:]
        writer.text.insert(0, 5_000_000 * "i")  # Doubling the document triggers a compaction.
        writer.text.clear()
        writer.text.insert(0, "remaining text")
        assert client("POST", doc, b"".join(map(frames.frame, updates))).status == 204
        wait_until(lambda: len(client("GET", f"{doc}?offset=-1").body) < 100_000, "the document was not compacted")
        reader = Writer(9, [])
        reader.apply(frames.split(response.read()))
    assert str(reader.text) == "remaining text"


@pytest.mark.parametrize("key", ["", "x", "1", "a_b"])
def test_rejects_malformed_snapshot_key(client: DocumentClient, doc: str, key: str) -> None:
    assert_error(client("GET", f"{doc}?offset={key}_snapshot"), 400, "INVALID_REQUEST")


def test_unknown_snapshot_returns_404(client: DocumentClient, doc: str) -> None:
    assert_error(client("GET", f"{doc}?offset={START}_snapshot"), 404, "SNAPSHOT_NOT_FOUND")


def test_recreated_document_has_no_old_state(client: DocumentClient, doc: str) -> None:
    write(client, doc, 3 * COMPACTION_THRESHOLD_BYTES)
    snapshot = wait_for_snapshot(client, doc)
    end = client("HEAD", doc).next_offset
    client("PUT", f"{doc}?awareness=more")
    assert client("DELETE", doc).status == 204
    assert_error(client("DELETE", doc), 404, "DOCUMENT_NOT_FOUND")
    assert_error(client("GET", f"{doc}?offset={snapshot}"), 404, "DOCUMENT_NOT_FOUND")
    assert client("HEAD", f"{doc}?awareness=more").status == 404
    assert client("PUT", doc).status == 201
    assert client("GET", f"{doc}?offset=-1").body == b""
    assert client("HEAD", f"{doc}?awareness=more").status == 404
    assert_error(client("GET", f"{doc}?offset={snapshot}"), 404, "SNAPSHOT_NOT_FOUND")
    assert_error(client("GET", f"{doc}?offset={end}"), 410, "OFFSET_EXPIRED")


# ------------------------------------------------------------------------------------------------------------ awareness


def test_relays_awareness_updates_without_validation(client: DocumentClient, doc: str) -> None:
    for name in ("default", "more"):
        offset = client("HEAD", f"{doc}?awareness=default").next_offset
        posted = client("POST", f"{doc}?awareness={name}", b"\xff\0\xff")
        assert (posted.status, posted.next_offset > offset) == (204, True)
        fetched = client("GET", f"{doc}?awareness={name}&offset=-1")
        assert (fetched.body, fetched.next_offset, fetched.headers["content-type"]) == (
            b"\xff\0\xff",
            posted.next_offset,
            BINARY,
        )
        polled = client("GET", f"{doc}?awareness={name}&offset={offset}&live=long-poll")
        assert polled.body == b"\xff\0\xff"
        assert fetched.headers["cache-control"] == polled.headers["cache-control"] == "no-store"
        assert client("GET", f"{doc}?awareness={name}&offset=now").body == b""
    assert client("HEAD", doc).next_offset == START, "awareness updates are not stored in the document"
    assert_error(client("POST", f"{doc}?awareness=more", b"a" * 70_000), 413, "INVALID_REQUEST")


def test_create_and_delete_awareness_stream(client: DocumentClient, doc: str) -> None:
    awareness_url = f"{doc}?awareness=more"
    assert_error(client("DELETE", awareness_url), 404, "STREAM_NOT_FOUND")
    assert client("HEAD", awareness_url).status == 404
    assert [client("PUT", awareness_url).status for _ in range(2)] == [201, 200]
    assert client("HEAD", awareness_url).status == 200
    assert client("DELETE", awareness_url).status == 204
    assert client("HEAD", awareness_url).status == 404
    assert client("POST", awareness_url, b"x").status == 204
    assert client("HEAD", awareness_url).status == 200
    assert client("DELETE", f"{doc}?awareness=default").status == 204
    assert client("HEAD", doc).status == client("HEAD", f"{doc}?awareness=default").status == 200
    for name in ("", "a%2Fb", "a.b"):
        assert_error(client("PUT", f"{doc}?awareness={name}"), 400, "INVALID_REQUEST")
