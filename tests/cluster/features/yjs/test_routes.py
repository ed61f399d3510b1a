"""Tests of all document and awareness operations and their errors, over plain HTTP (YJS-PROTOCOL 4 to 10)."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from durable_streams_client._internal import lib0 as frames
from tests.client.yjs.writers import Writer, seen
from tests.cluster.features.yjs.harness import MERGE_AFTER, Answer, Asking, Merging
from tests.support.server_process import running, until

pytestmark = pytest.mark.integration

BINARY = "application/octet-stream"
START = "0000000000000000_0000000000000000"
_names = map("doc-{}".format, itertools.count())


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Asking]:
    with running(Merging(Path(tmp_path_factory.mktemp("server")))) as server:
        asking = Asking(server)
        yield asking
        asking.close()


@pytest.fixture
def doc(client: Asking) -> str:
    """Create an empty document and return its name."""
    name = next(_names)
    assert client("PUT", name).status == 201
    return name


def write(client: Asking, doc: str, size: int, client_id: int = 1) -> Writer:
    """Post at least ``size`` bytes of updates from a new Yjs client, one update per request."""
    updates, rng = list[bytes](), Random(client_id)
    writer = Writer(client_id, updates)
    while sum(map(len, updates)) < size:
        writer.text.insert(0, "".join(rng.choices("abcdefgh", k=50)))
        answer = client("POST", doc, frames.frame(updates[-1]))
        assert answer.status == 204, answer
    return writer


def read(client: Asking, doc: str, at: str = "-1") -> Writer:
    """Read a document from an offset to its tail into a new Yjs client."""
    reader = Writer(9, [])
    while True:
        answer = client("GET", f"{doc}?offset={at}")
        assert answer.status == 200, answer
        reader.hear(frames.split(answer.body))
        at = answer.next
        if "stream-up-to-date" in answer.headers:
            return reader


def merged(client: Asking, doc: str, but: str = "") -> str:
    """Wait for a snapshot other than ``previous``, and return its offset."""
    found = ""

    def there() -> bool:
        nonlocal found
        location = client("GET", f"{doc}?offset=snapshot").headers["location"]
        found = location.partition("offset=")[2]
        return found not in {"-1", but}

    until(there, "the document was not compacted")
    return found


def refused(answer: Answer, status: int, code: str) -> None:
    assert (answer.status, answer.code) == (status, code), answer


# ------------------------------------------------------------------------------------------------------------ documents


def test_a_document_is_made_once(client: Asking) -> None:
    name = next(_names)
    made = client("PUT", name)
    assert (made.status, made.next, made.headers["location"][-len(name) :]) == (201, START, name)
    assert client("PUT", name).status == client("PUT", name, Content_Type=BINARY).status == 200
    refused(client("PUT", name, Content_Type="text/plain"), 400, "INVALID_REQUEST")
    assert client("HEAD", name).headers["content-type"] == BINARY
    assert client("HEAD", f"{name}?awareness=default").status == 200


def test_one_that_is_not_there(client: Asking) -> None:
    name = next(_names)
    for method, query in itertools.product(("GET", "POST", "DELETE"), ("", "?awareness=default", "?awareness=more")):
        refused(client(method, name + query, b"\xff" if method == "POST" else b""), 404, "DOCUMENT_NOT_FOUND")
    refused(client("PUT", f"{name}?awareness=more"), 404, "DOCUMENT_NOT_FOUND")
    refused(client("GET", f"{name}?offset=snapshot"), 404, "DOCUMENT_NOT_FOUND")
    refused(client("GET", f"{name}?offset={START}_snapshot"), 404, "DOCUMENT_NOT_FOUND")
    assert client("HEAD", name).status == 404


@pytest.mark.parametrize(
    "path",
    [
        *("", "..", "a/../b", "a/./b", "foo%2F..%2Fbar", "a.b", ".awareness", "%zz", "a%20b", "%E4", "a" * 257),
        *("?awareness=default", "../documents/a"),
    ],
)
def test_no_path_of_a_document(client: Asking, path: str) -> None:
    for method in ("PUT", "GET", "POST", "DELETE"):
        refused(client(method, path), 400, "INVALID_REQUEST")


def test_other_methods(client: Asking, doc: str) -> None:
    for query in ("", "?awareness=default"):
        answer = client("PATCH", doc + query)
        refused(answer, 405, "INVALID_REQUEST")
        assert "POST" in answer.headers["allow"]


def test_what_was_written_is_read_in_every_way(client: Asking, doc: str) -> None:
    writer = write(client, doc, 300)
    assert seen(read(client, doc).doc) == seen(writer.doc)
    whole = client("GET", f"{doc}?offset=-1").body
    for live in ("true", "long-poll"):
        polled = client("GET", f"{doc}?offset={START}&live={live}")
        assert (polled.status, polled.body) == (200, whole)
        assert "stream-cursor" in polled.headers
    assert client("GET", f"{doc}?offset=now").body == b""


@pytest.mark.parametrize("body", [b"", b"\1", b"\3\0\0", b"\1\xff", b"\2\0\0\5", b"\xff" * 12])
def test_malformed_updates_are_not_stored(client: Asking, doc: str, body: bytes) -> None:
    refused(client("POST", doc, body), 400, "INVALID_REQUEST")
    assert client("HEAD", doc).next == START
    if body:
        refused(client("PUT", next(_names), body), 400, "INVALID_REQUEST")


def test_a_large_one_is_looked_at_too(client: Asking, doc: str) -> None:
    updates = list[bytes]()
    Writer(1, updates).text += "a" * 100_000
    assert client("POST", doc, frames.frame(updates[0])).status == 204
    refused(client("POST", doc, frames.frame(b"\xff" + updates[0])), 400, "INVALID_REQUEST")


def test_a_document_of_several_pages_is_read_at_once(client: Asking, doc: str) -> None:
    """The browser client reports the document as synced after the first response."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for number in range(4):
        writer.text.insert(0, f"{number}" * 600_000)
        assert client("POST", doc, frames.frame(updates[-1])).status == 204
    answer = client("GET", f"{doc}?offset=-1")
    assert answer.status == 200
    reader = Writer(9, [])
    reader.hear(frames.split(answer.body))
    assert len(answer.body) > 2_400_000
    assert seen(reader.doc) == seen(writer.doc)


def test_when_one_leaves_the_document_stays_open(client: Asking, doc: str) -> None:
    """The browser client closes the stream on disconnect, and restarts its sequence at 0 on reconnect."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for connection in range(2):
        producer = {"Producer_Id": f"{doc}-1", "Producer_Epoch": "0"}
        for seq in range(2):
            writer.text += f"{connection}{seq} "
            answer = client("POST", doc, frames.frame(updates[-1]), **producer, Producer_Seq=str(seq))
            assert (answer.status, answer.headers["producer-seq"]) == (200, str(seq))
        assert client("POST", doc, **producer, Producer_Seq="2", Stream_Closed="true").status == 204
    assert str(read(client, doc).text) == "00 01 10 11 "
    assert "stream-closed" not in client("HEAD", doc).headers


# ------------------------------------------------------------------------------------------------------------ snapshots


def test_a_snapshot_is_found_read_and_replaced(client: Asking, doc: str) -> None:
    found = client("GET", f"{doc}?offset=snapshot&more=yes")
    assert (found.status, found.headers["location"]) == (307, "?offset=-1&more=yes")
    assert found.headers["cache-control"] == "private, max-age=5"
    writer = write(client, doc, 3 * MERGE_AFTER)
    first = merged(client, doc)
    snapshot = client("GET", f"{doc}?offset={first}")
    assert (snapshot.status, snapshot.headers["content-type"]) == (200, BINARY)
    generation, position = first.removesuffix("_snapshot").split("_")
    assert snapshot.next == f"{generation}_{int(position) + 1:016}"
    reader = read(client, doc, snapshot.next)
    reader.hear([snapshot.body])
    assert seen(reader.doc) == seen(writer.doc) == seen(read(client, doc).doc)
    other = write(client, doc, 3 * len(snapshot.body), client_id=2)
    merged(client, doc, but=first)
    refused(client("GET", f"{doc}?offset={first}"), 404, "SNAPSHOT_NOT_FOUND")
    other.hear([writer.doc.get_update()])
    assert seen(read(client, doc).doc) == seen(other.doc)


def test_whoever_read_half_of_what_is_merged_misses_nothing(client: Asking, doc: str) -> None:
    writer = write(client, doc, MERGE_AFTER // 2)
    half, at = read(client, doc), client("HEAD", doc).next
    writer.hear([write(client, doc, 3 * MERGE_AFTER, client_id=2).doc.get_update()])
    merged(client, doc)
    half.hear([read(client, doc, at).doc.get_update()])
    assert seen(half.doc) == seen(writer.doc)


def test_who_reads_slowly_while_it_is_merged_to_less_gets_all_of_that(client: Asking, doc: str) -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for letter in "abcdefgh":
        writer.text.insert(0, 600_000 * letter)
        assert client("POST", doc, frames.frame(updates[-1])).status == 204
    with client.slowly(f"{doc}?offset=-1") as answer:
        del updates[:]
        writer.text.insert(0, 5_000_000 * "i")  # Doubling the document triggers a compaction.
        writer.text.clear()
        writer.text.insert(0, "remaining text")
        assert client("POST", doc, b"".join(map(frames.frame, updates))).status == 204
        until(lambda: len(client("GET", f"{doc}?offset=-1").body) < 100_000, "the document was not compacted")
        reader = Writer(9, [])
        reader.hear(frames.split(answer.read()))
    assert str(reader.text) == "remaining text"


@pytest.mark.parametrize("key", ["", "x", "1", "a_b"])
def test_no_name_of_a_snapshot(client: Asking, doc: str, key: str) -> None:
    refused(client("GET", f"{doc}?offset={key}_snapshot"), 400, "INVALID_REQUEST")


def test_one_that_never_was(client: Asking, doc: str) -> None:
    refused(client("GET", f"{doc}?offset={START}_snapshot"), 404, "SNAPSHOT_NOT_FOUND")


def test_deleted_and_made_anew(client: Asking, doc: str) -> None:
    write(client, doc, 3 * MERGE_AFTER)
    snapshot, end = merged(client, doc), client("HEAD", doc).next
    client("PUT", f"{doc}?awareness=more")
    assert client("DELETE", doc).status == 204
    refused(client("DELETE", doc), 404, "DOCUMENT_NOT_FOUND")
    refused(client("GET", f"{doc}?offset={snapshot}"), 404, "DOCUMENT_NOT_FOUND")
    assert client("HEAD", f"{doc}?awareness=more").status == 404
    assert client("PUT", doc).status == 201
    assert client("GET", f"{doc}?offset=-1").body == b""
    assert client("HEAD", f"{doc}?awareness=more").status == 404
    refused(client("GET", f"{doc}?offset={snapshot}"), 404, "SNAPSHOT_NOT_FOUND")
    refused(client("GET", f"{doc}?offset={end}"), 410, "OFFSET_EXPIRED")


# ------------------------------------------------------------------------------------------------------------ awareness


def test_presence_is_heard_and_never_looked_at(client: Asking, doc: str) -> None:
    for name in ("default", "more"):
        at = client("HEAD", f"{doc}?awareness=default").next
        said = client("POST", f"{doc}?awareness={name}", b"\xff\0\xff")
        assert (said.status, said.next > at) == (204, True)
        heard = client("GET", f"{doc}?awareness={name}&offset=-1")
        assert (heard.body, heard.next, heard.headers["content-type"]) == (b"\xff\0\xff", said.next, BINARY)
        polled = client("GET", f"{doc}?awareness={name}&offset={at}&live=long-poll")
        assert polled.body == b"\xff\0\xff"
        assert heard.headers["cache-control"] == polled.headers["cache-control"] == "no-store"
        assert client("GET", f"{doc}?awareness={name}&offset=now").body == b""
    assert client("HEAD", doc).next == START, "awareness updates are not stored in the document"
    refused(client("POST", f"{doc}?awareness=more", b"a" * 70_000), 413, "INVALID_REQUEST")


def test_presences_are_made_and_deleted(client: Asking, doc: str) -> None:
    more = f"{doc}?awareness=more"
    refused(client("DELETE", more), 404, "STREAM_NOT_FOUND")
    assert client("HEAD", more).status == 404
    assert [client("PUT", more).status for _ in range(2)] == [201, 200]
    assert client("HEAD", more).status == 200
    assert client("DELETE", more).status == 204
    assert client("HEAD", more).status == 404
    assert client("POST", more, b"x").status == 204
    assert client("HEAD", more).status == 200
    assert client("DELETE", f"{doc}?awareness=default").status == 204
    assert client("HEAD", doc).status == client("HEAD", f"{doc}?awareness=default").status == 200
    for name in ("", "a%2Fb", "a.b"):
        refused(client("PUT", f"{doc}?awareness={name}"), 400, "INVALID_REQUEST")
