"""Every operation on documents and presences, and every error, over plain HTTP (YJS-PROTOCOL 4 to 10)."""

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
def ask(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Asking]:
    with running(Merging(Path(tmp_path_factory.mktemp("server")))) as server:
        asking = Asking(server)
        yield asking
        asking.close()


@pytest.fixture
def doc(ask: Asking) -> str:
    """One that is there, and empty."""
    name = next(_names)
    assert ask("PUT", name).status == 201
    return name


def write(ask: Asking, doc: str, size: int, client: int = 1) -> Writer:
    """So many bytes of updates, one after the other, of somebody new."""
    updates, rng = list[bytes](), Random(client)
    writer = Writer(client, updates)
    while sum(map(len, updates)) < size:
        writer.text.insert(0, "".join(rng.choices("abcdefgh", k=50)))
        answer = ask("POST", doc, frames.frame(updates[-1]))
        assert answer.status == 204, answer
    return writer


def read(ask: Asking, doc: str, at: str = "-1") -> Writer:
    """A reader who goes from offset to offset."""
    reader = Writer(9, [])
    while True:
        answer = ask("GET", f"{doc}?offset={at}")
        assert answer.status == 200, answer
        reader.hear(frames.split(answer.body))
        at = answer.next
        if "stream-up-to-date" in answer.headers:
            return reader


def merged(ask: Asking, doc: str, but: str = "") -> str:
    """Wait for a snapshot that is not ``but``; its name."""
    found = ""

    def there() -> bool:
        nonlocal found
        location = ask("GET", f"{doc}?offset=snapshot").headers["location"]
        found = location.partition("offset=")[2]
        return found not in {"-1", but}

    until(there, "nothing is merged")
    return found


def refused(answer: Answer, status: int, code: str) -> None:
    assert (answer.status, answer.code) == (status, code), answer


# ------------------------------------------------------------------------------------------------------------ documents


def test_a_document_is_made_once(ask: Asking) -> None:
    name = next(_names)
    made = ask("PUT", name)
    assert (made.status, made.next, made.headers["location"][-len(name) :]) == (201, START, name)
    assert ask("PUT", name).status == ask("PUT", name, Content_Type=BINARY).status == 200
    refused(ask("PUT", name, Content_Type="text/plain"), 400, "INVALID_REQUEST")
    assert ask("HEAD", name).headers["content-type"] == BINARY
    assert ask("HEAD", f"{name}?awareness=default").status == 200


def test_one_that_is_not_there(ask: Asking) -> None:
    name = next(_names)
    for method, query in itertools.product(("GET", "POST", "DELETE"), ("", "?awareness=default", "?awareness=more")):
        refused(ask(method, name + query, b"\xff" if method == "POST" else b""), 404, "DOCUMENT_NOT_FOUND")
    refused(ask("PUT", f"{name}?awareness=more"), 404, "DOCUMENT_NOT_FOUND")
    refused(ask("GET", f"{name}?offset=snapshot"), 404, "DOCUMENT_NOT_FOUND")
    refused(ask("GET", f"{name}?offset={START}_snapshot"), 404, "DOCUMENT_NOT_FOUND")
    assert ask("HEAD", name).status == 404


@pytest.mark.parametrize(
    "path",
    [
        *("", "..", "a/../b", "a/./b", "foo%2F..%2Fbar", "a.b", ".awareness", "%zz", "a%20b", "%E4", "a" * 257),
        *("?awareness=default", "../documents/a"),
    ],
)
def test_no_path_of_a_document(ask: Asking, path: str) -> None:
    for method in ("PUT", "GET", "POST", "DELETE"):
        refused(ask(method, path), 400, "INVALID_REQUEST")


def test_other_methods(ask: Asking, doc: str) -> None:
    for query in ("", "?awareness=default"):
        answer = ask("PATCH", doc + query)
        refused(answer, 405, "INVALID_REQUEST")
        assert "POST" in answer.headers["allow"]


def test_what_was_written_is_read_in_every_way(ask: Asking, doc: str) -> None:
    writer = write(ask, doc, 300)
    assert seen(read(ask, doc).doc) == seen(writer.doc)
    whole = ask("GET", f"{doc}?offset=-1").body
    for live in ("true", "long-poll"):
        polled = ask("GET", f"{doc}?offset={START}&live={live}")
        assert (polled.status, polled.body) == (200, whole)
        assert "stream-cursor" in polled.headers
    assert ask("GET", f"{doc}?offset=now").body == b""


@pytest.mark.parametrize("body", [b"", b"\1", b"\3\0\0", b"\1\xff", b"\2\0\0\5", b"\xff" * 12])
def test_malformed_updates_are_not_stored(ask: Asking, doc: str, body: bytes) -> None:
    refused(ask("POST", doc, body), 400, "INVALID_REQUEST")
    assert ask("HEAD", doc).next == START
    if body:
        refused(ask("PUT", next(_names), body), 400, "INVALID_REQUEST")


def test_a_large_one_is_looked_at_too(ask: Asking, doc: str) -> None:
    updates = list[bytes]()
    Writer(1, updates).text += "a" * 100_000
    assert ask("POST", doc, frames.frame(updates[0])).status == 204
    refused(ask("POST", doc, frames.frame(b"\xff" + updates[0])), 400, "INVALID_REQUEST")


def test_a_document_of_several_pages_is_read_at_once(ask: Asking, doc: str) -> None:
    """After its first answer the library of browsers takes it that it has everything."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for number in range(4):
        writer.text.insert(0, f"{number}" * 600_000)
        assert ask("POST", doc, frames.frame(updates[-1])).status == 204
    answer = ask("GET", f"{doc}?offset=-1")
    assert answer.status == 200
    reader = Writer(9, [])
    reader.hear(frames.split(answer.body))
    assert len(answer.body) > 2_400_000
    assert seen(reader.doc) == seen(writer.doc)


def test_when_one_leaves_the_document_stays_open(ask: Asking, doc: str) -> None:
    """The library of browsers closes the stream when it disconnects, and counts from 0 again when it comes back."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for connection in range(2):
        producer = {"Producer_Id": f"{doc}-1", "Producer_Epoch": "0"}
        for seq in range(2):
            writer.text += f"{connection}{seq} "
            answer = ask("POST", doc, frames.frame(updates[-1]), **producer, Producer_Seq=str(seq))
            assert (answer.status, answer.headers["producer-seq"]) == (200, str(seq))
        assert ask("POST", doc, **producer, Producer_Seq="2", Stream_Closed="true").status == 204
    assert str(read(ask, doc).text) == "00 01 10 11 "
    assert "stream-closed" not in ask("HEAD", doc).headers


# ------------------------------------------------------------------------------------------------------------ snapshots


def test_a_snapshot_is_found_read_and_replaced(ask: Asking, doc: str) -> None:
    found = ask("GET", f"{doc}?offset=snapshot&more=yes")
    assert (found.status, found.headers["location"]) == (307, "?offset=-1&more=yes")
    assert found.headers["cache-control"] == "private, max-age=5"
    writer = write(ask, doc, 3 * MERGE_AFTER)
    first = merged(ask, doc)
    snapshot = ask("GET", f"{doc}?offset={first}")
    assert (snapshot.status, snapshot.headers["content-type"]) == (200, BINARY)
    generation, position = first.removesuffix("_snapshot").split("_")
    assert snapshot.next == f"{generation}_{int(position) + 1:016}"
    reader = read(ask, doc, snapshot.next)
    reader.hear([snapshot.body])
    assert seen(reader.doc) == seen(writer.doc) == seen(read(ask, doc).doc)
    other = write(ask, doc, 3 * len(snapshot.body), client=2)
    merged(ask, doc, but=first)
    refused(ask("GET", f"{doc}?offset={first}"), 404, "SNAPSHOT_NOT_FOUND")
    other.hear([writer.doc.get_update()])
    assert seen(read(ask, doc).doc) == seen(other.doc)


def test_whoever_read_half_of_what_is_merged_misses_nothing(ask: Asking, doc: str) -> None:
    writer = write(ask, doc, MERGE_AFTER // 2)
    half, at = read(ask, doc), ask("HEAD", doc).next
    writer.hear([write(ask, doc, 3 * MERGE_AFTER, client=2).doc.get_update()])
    merged(ask, doc)
    half.hear([read(ask, doc, at).doc.get_update()])
    assert seen(half.doc) == seen(writer.doc)


def test_who_reads_slowly_while_it_is_merged_to_less_gets_all_of_that(ask: Asking, doc: str) -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for letter in "abcdefgh":
        writer.text.insert(0, 600_000 * letter)
        assert ask("POST", doc, frames.frame(updates[-1])).status == 204
    with ask.slowly(f"{doc}?offset=-1") as answer:
        del updates[:]
        writer.text.insert(0, 5_000_000 * "i")  # As much as is there: it is worth to merge that.
        writer.text.clear()
        writer.text.insert(0, "what is left")
        assert ask("POST", doc, b"".join(map(frames.frame, updates))).status == 204
        until(lambda: len(ask("GET", f"{doc}?offset=-1").body) < 100_000, "nothing is merged")
        reader = Writer(9, [])
        reader.hear(frames.split(answer.read()))
    assert str(reader.text) == "what is left"


@pytest.mark.parametrize("key", ["", "x", "1", "a_b"])
def test_no_name_of_a_snapshot(ask: Asking, doc: str, key: str) -> None:
    refused(ask("GET", f"{doc}?offset={key}_snapshot"), 400, "INVALID_REQUEST")


def test_one_that_never_was(ask: Asking, doc: str) -> None:
    refused(ask("GET", f"{doc}?offset={START}_snapshot"), 404, "SNAPSHOT_NOT_FOUND")


def test_deleted_and_made_anew(ask: Asking, doc: str) -> None:
    write(ask, doc, 3 * MERGE_AFTER)
    snapshot, end = merged(ask, doc), ask("HEAD", doc).next
    ask("PUT", f"{doc}?awareness=more")
    assert ask("DELETE", doc).status == 204
    refused(ask("DELETE", doc), 404, "DOCUMENT_NOT_FOUND")
    refused(ask("GET", f"{doc}?offset={snapshot}"), 404, "DOCUMENT_NOT_FOUND")
    assert ask("HEAD", f"{doc}?awareness=more").status == 404
    assert ask("PUT", doc).status == 201
    assert ask("GET", f"{doc}?offset=-1").body == b""
    assert ask("HEAD", f"{doc}?awareness=more").status == 404
    refused(ask("GET", f"{doc}?offset={snapshot}"), 404, "SNAPSHOT_NOT_FOUND")
    refused(ask("GET", f"{doc}?offset={end}"), 410, "OFFSET_EXPIRED")


# ------------------------------------------------------------------------------------------------------------- presence


def test_presence_is_heard_and_never_looked_at(ask: Asking, doc: str) -> None:
    for name in ("default", "more"):
        at = ask("HEAD", f"{doc}?awareness=default").next
        said = ask("POST", f"{doc}?awareness={name}", b"\xff\0\xff")
        assert (said.status, said.next > at) == (204, True)
        heard = ask("GET", f"{doc}?awareness={name}&offset=-1")
        assert (heard.body, heard.next, heard.headers["content-type"]) == (b"\xff\0\xff", said.next, BINARY)
        polled = ask("GET", f"{doc}?awareness={name}&offset={at}&live=long-poll")
        assert polled.body == b"\xff\0\xff"
        assert heard.headers["cache-control"] == polled.headers["cache-control"] == "no-store"
        assert ask("GET", f"{doc}?awareness={name}&offset=now").body == b""
    assert ask("HEAD", doc).next == START, "nothing of it is in the document"
    refused(ask("POST", f"{doc}?awareness=more", b"a" * 70_000), 413, "INVALID_REQUEST")


def test_presences_are_made_and_deleted(ask: Asking, doc: str) -> None:
    more = f"{doc}?awareness=more"
    refused(ask("DELETE", more), 404, "STREAM_NOT_FOUND")
    assert ask("HEAD", more).status == 404
    assert [ask("PUT", more).status for _ in range(2)] == [201, 200]
    assert ask("HEAD", more).status == 200
    assert ask("DELETE", more).status == 204
    assert ask("HEAD", more).status == 404
    assert ask("POST", more, b"x").status == 204
    assert ask("HEAD", more).status == 200
    assert ask("DELETE", f"{doc}?awareness=default").status == 204
    assert ask("HEAD", doc).status == ask("HEAD", f"{doc}?awareness=default").status == 200
    for name in ("", "a%2Fb", "a.b"):
        refused(ask("PUT", f"{doc}?awareness={name}"), 400, "INVALID_REQUEST")
