"""Tests for ``-n`` of ``read`` and ``tail``, against a real node."""

import json
import re
from collections.abc import Awaitable, Callable, Iterator
from itertools import batched, pairwise
from random import Random
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import Page, Stream, UnavailableError, sync
from durable_streams_client.cli import last_records, main

pytestmark = pytest.mark.integration

JSON = "application/json"
TEXT = "text/plain"
Run = Callable[..., tuple[int, bytes, str]]


@pytest.fixture
def run(target: str, capfdbinary: pytest.CaptureFixture[bytes]) -> Run:
    def command(*argv: object) -> tuple[int, bytes, str]:
        code = main.main([*map(str, argv), "--target", target])
        out, err = capfdbinary.readouterr()
        return code, out, err.decode()

    return command


@pytest.fixture
def client(target: str) -> Iterator[sync.Client]:
    with sync.Client(target) as client:
        yield client


def create(client: sync.Client, content_type: str, *appends: bytes) -> tuple[sync.Stream, list[str]]:
    """Return a new stream, and the offset after each append."""
    stream = client.stream(uuid4().hex, content_type=content_type)
    stream.create()
    return stream, [append(stream, data) for data in appends]


def append(stream: sync.Stream, data: bytes) -> str:
    return stream.append(b"[%b]" % data if stream.content_type == JSON else data).next_offset


def find_before(err: str) -> list[str]:
    """Return the arguments that select the previous page, if there is one."""
    match = re.search(r"for earlier data, use -n \d+ (--before \S+)\n", err)
    return match[1].split() if match else []


def generate_appends(rng: Random, content_type: str) -> list[bytes]:
    if content_type == JSON:
        values = [b"1", b'"a,b\\n"', b"[1,[2]]", b'{"a":null}']
        return [b",".join(rng.choices(values, k=rng.choice([1, 2, 9]))) for _ in range(rng.randint(1, 6))]
    data = "".join(rng.choices(["\n", "\r\n", "\r", "a", "bc", "é", "😀", "\u2028"], k=60)).encode()
    cuts = sorted(rng.sample(range(1, len(data)), rng.choice([0, 3, 40])))
    return [data[start:end] for start, end in pairwise([0, *cuts, len(data)])]


def split_records(appends: list[bytes], content_type: str) -> list[bytes]:
    if content_type == JSON:
        messages = json.loads(b"[%b]" % b",".join(appends))
        return [json.dumps(message, separators=(",", ":")).encode() + b"\n" for message in messages]
    return re.findall(rb"[^\n]*\n|[^\n]+", b"".join(appends))


@pytest.mark.parametrize("content_type", [JSON, "Text/CSV; charset=utf-8", "application/x-ndjson"])
def test_pages_of_growing_stream_match_model(run: Run, client: sync.Client, content_type: str, seed: int) -> None:
    rng = Random(f"{seed} {content_type}")
    appends = generate_appends(rng, content_type)
    stream, offsets = create(client, content_type, *appends)
    if rng.random() < 0.5:
        inherited = rng.randrange(len(appends))
        stream = stream.fork(uuid4().hex, offset=offsets[inherited])
        own = generate_appends(rng, content_type)
        appends[inherited + 1 :] = own
        offsets[inherited + 1 :] = [append(stream, data) for data in own]
    if trimmed := rng.randint(0, len(appends) // 2):
        stream.trim(before=offsets[trimmed - 1])
    records = split_records(appends[trimmed:], content_type)
    before: list[str] = []
    while records:
        count = rng.choice([1, 1, 2, 3, 7, 20_000])
        code, out, err = run("read", stream.path, "-n", count, *before)
        assert (code, out) == (0, b"".join(records[-count:]))
        del records[-count:]
        before = find_before(err)
        assert bool(before) == bool(records)
        append(stream, b"0")


@pytest.mark.parametrize("content_type", [JSON, TEXT])
def test_count_may_exceed_limits_of_one_read(run: Run, client: sync.Client, content_type: str) -> None:
    lines = [b'"%060d"\n' % number for number in range(40_000)]
    separator = b"," if content_type == JSON else b""
    appends = [separator.join(batch) for batch in batched(lines, 4000, strict=True)]
    stream, _ = create(client, content_type, *appends)
    stream.close()
    assert run("tail", stream.path, "-n", 35_000) == (0, b"".join(lines[5000:]), "")


@pytest.mark.parametrize("content_type", [JSON, TEXT])
def test_prints_nothing_for_empty_stream_or_zero(run: Run, client: sync.Client, content_type: str) -> None:
    stream, _ = create(client, content_type)
    assert run("read", stream.path, "-n", 3, "-o", "json") == (0, b"", "")
    append(stream, b"1")
    assert run("read", stream.path, "-n", 0) == (0, b"", "")


def test_counts_appends_of_binary_stream(run: Run, client: sync.Client) -> None:
    stream, offsets = create(client, "application/octet-stream", b"a\n", b"b\nc\n")
    assert run("read", stream.path, "-n", 1) == (
        0,
        b"b\nc\n",
        f"for earlier data, use -n 1 --before {offsets[0]}\n",
    )


def test_json_output_has_positions(run: Run, client: sync.Client) -> None:
    stream, offsets = create(client, TEXT, b"a\n", b"b\nc\n\xc3", b"\xa9\n")
    stream.close()
    inside = f"{offsets[0]}+4"
    row = json.loads(run("read", stream.path, "-n", 1, "-o", "json")[1])
    assert row == {"offset": inside, "nextOffset": offsets[2], "closed": True, "text": "é\n"}
    row = json.loads(run("read", stream.path, "-n", 2, "-o", "json", "--before", inside)[1])
    assert row == {"offset": offsets[0], "nextOffset": inside, "closed": False, "text": "b\nc\n"}


@pytest.mark.parametrize(
    ("content_type", "appends"), [(JSON, [b"1,2,3", b"4", b"5"]), (TEXT, [b"1\n2\n3\n", b"4\n", b"5\n"])]
)
def test_limit_counts_from_exact_start(run: Run, client: sync.Client, content_type: str, appends: list[bytes]) -> None:
    stream, offsets = create(client, content_type, *appends)
    _, out, err = run("read", stream.path, "-n", 3, "--limit", 2)
    assert out == b"3\n4\n"
    assert err.endswith(f"for later data, use --offset {offsets[1]}\n")
    assert run("read", stream.path, "-n", 2, *find_before(err))[1] == b"1\n2\n"
    assert run("read", stream.path, "-n", 3, "--limit", 2, "--before", offsets[1])[1] == b"3\n4\n"


def test_cuts_overlong_line_between_characters(run: Run, client: sync.Client) -> None:
    part = "€".encode() * 1024 * 1024
    stream, _ = create(client, TEXT, b"first\n", *[part] * 6, b"!!\nlast\n")
    code, out, err = run("read", stream.path, "-n", 3)
    assert (code, len(out)) == (0, last_records.MAX_LINE_MIB * 1024 * 1024 - 1 + len(b"last\n"))
    assert "the first line is cut to its last 16 MiB" in err
    code, rest, err = run("read", stream.path, "-n", 3, *find_before(err))
    assert (code, err) == (0, "")
    is_complete = rest + out == b"first\n" + part * 6 + b"!!\nlast\n"  # A diff of this size would take minutes.
    assert is_complete


def test_rejects_invalid_or_trimmed_position(run: Run, client: sync.Client) -> None:
    stream, offsets = create(client, TEXT, b"a\n", b"b\nc\n", b"d\n")
    assert "it is not an offset" in run("read", stream.path, "-n", 1, "--before", "1+x")[2]
    assert "is shorter" in run("read", stream.path, "-n", 1, "--before", f"{offsets[0]}+5")[2]
    before = find_before(run("read", stream.path, "-n", 2)[2])
    stream.trim(before=offsets[0])
    assert run("read", stream.path, "-n", 2, *before) == (0, b"b\n", "")
    stream.trim(before=offsets[1])
    code, out, err = run("read", stream.path, "-n", 2, *before)
    assert (code, out) == (1, b"")
    assert "no longer retained" in err


def after_first_backward_read(monkeypatch: pytest.MonkeyPatch, action: Callable[[Stream], Awaitable[object]]) -> None:
    """Change the stream while the command searches it."""
    read = Stream.read
    consume = Stream.consume

    async def read_and_act(stream: Stream, *args: Any, **kwargs: Any) -> Page:
        page = await read(stream, *args, **kwargs)
        if kwargs.get("before"):
            monkeypatch.setattr(Stream, "read", read)
            monkeypatch.setattr(Stream, "consume", consume, raising=False)
            await action(stream)
        return page

    monkeypatch.setattr(Stream, "read", read_and_act)
    monkeypatch.delattr(Stream, "consume")  # A command that follows without a search must fail instead of waiting.


@pytest.mark.parametrize(("command", "expected"), [("tail", b"b\ncd\ne\n"), ("read", b"b\nc")])
def test_only_follower_prints_concurrent_append(
    run: Run, client: sync.Client, monkeypatch: pytest.MonkeyPatch, command: str, expected: bytes
) -> None:
    stream, _ = create(client, TEXT, b"a\nb\nc")
    after_first_backward_read(monkeypatch, lambda stream: stream.append(b"d\ne\n", close=True))
    assert run(command, stream.path, "-n", 2)[:2] == (0, expected)


@pytest.mark.parametrize(
    ("command", "expected"), [("tail", (0, b"c\n")), ("read --live", (0, b"c\n")), ("read", (1, b""))]
)
def test_only_follower_outlasts_outage_during_search(
    run: Run, client: sync.Client, monkeypatch: pytest.MonkeyPatch, command: str, expected: tuple[int, bytes]
) -> None:
    stream, _ = create(client, TEXT, b"a\nb\nc\n")
    stream.close()

    async def fail(_: Stream) -> None:
        raise UnavailableError("no leader")

    after_first_backward_read(monkeypatch, fail)
    code, out, err = run(*command.split(), stream.path, "-n", 1)
    assert (code, out) == expected, err


def test_concurrent_trim_ends_search(run: Run, client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    stream, offsets = create(client, TEXT, b"a", b"b", b"c", b"d")
    after_first_backward_read(monkeypatch, lambda stream: stream.trim(before=offsets[2]))
    assert run("read", stream.path, "-n", 1) == (0, b"cd", "")


def test_does_not_read_older_data(run: Run, client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    stream, _ = create(client, TEXT, *[b"line\n" * 100] * 50)
    read = Stream.read
    sizes = []

    async def read_and_measure(stream: Stream, *args: Any, **kwargs: Any) -> Page:
        page = await read(stream, *args, **kwargs)
        sizes.append(len(page.data))
        return page

    monkeypatch.setattr(Stream, "read", read_and_measure)
    assert run("read", stream.path, "-n", 2)[1] == b"line\n" * 2
    assert sum(sizes) <= 2000
