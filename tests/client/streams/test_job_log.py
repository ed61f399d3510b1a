"""The log of a job, and reads that are bounded in bytes, against a real node in virtual time."""

import contextlib
from random import Random

import pytest

from durable_streams_client import BadRequestError, Stream
from durable_streams_client.streams import job_log
from tests.client.streams.test_attempt import final_state, new_job
from tests.client.streams.test_lease import new_stream, on_every_route

pytestmark = pytest.mark.loop("virtual")


async def write_failed_attempt(stream: Stream) -> None:
    with contextlib.suppress(OSError):
        async with stream.attempt() as attempt:
            await attempt.write(b"old\n" * 10 + "é".encode()[:1])
            await attempt.append("old")
            raise OSError


async def scroll_back(stream: Stream, lines: int) -> list[tuple[bytes, str]]:
    (update,) = [update async for update in stream.follow_log(lines=lines)]
    pages = [(update.data, update.text)]
    earlier = update.earlier
    while earlier is not None:
        page = await stream.read_log(earlier, lines=lines)
        pages.insert(0, (page.data, page.text))
        earlier = page.earlier
    return pages


@on_every_route
async def test_late_viewer_scrolls_back_to_the_start_of_the_attempt(route: str) -> None:
    random = Random(1)
    lines = [b"%d " % number + random.choice([b"\xff\0\r", "é😀".encode() * 40, b""]) + b"\n" for number in range(1100)]
    log = b"".join(lines)
    async with new_job(route) as stream:
        await write_failed_attempt(stream)
        async with stream.attempt() as attempt:
            for start in range(0, len(log), 997):
                await attempt.write(log[start : start + 997])
            await attempt.extend([1, {"$attempt": 2, "text": "not the log"}])
        pages = await scroll_back(stream, 200)
        assert [data for data, _ in pages] == [
            b"".join(lines[max(0, end - 200) : end]) for end in range(100, 1101, 200)
        ]
        assert "".join(text for _, text in pages) == log.decode(errors="replace")
        assert b"".join([update.data async for update in stream.follow_log(lines=None)]) == log
        assert await final_state(stream) == ("completed", 2, [1, {"$attempt": 2, "text": "not the log"}])


async def test_long_line_is_divided_between_characters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_log, "MAX_SCAN_BYTES", 1)
    text = "a" + "😀" * 50_000
    async with new_job() as stream:
        async with stream.attempt() as attempt:
            await attempt.write(text)
        pages = await scroll_back(stream, 1)
        assert max(len(data) for data, _ in pages) <= job_log.PAGE_BYTES
        assert "".join(part for _, part in pages) == text


@on_every_route
async def test_viewer_follows_without_gap_and_resets_for_a_retry(route: str) -> None:
    async with new_job(route) as stream:
        await write_failed_attempt(stream)
        updates = stream.follow_log(lines=2)
        first = await anext(updates)
        assert (first.status, first.data, first.text, first.reset) == ("interrupted", b"old\n\xc3", "old\n", True)
        async with stream.attempt() as attempt:
            update = await anext(updates)
            assert (update.status, update.attempt, update.reset) == ("running", 2, True)
            for data, text in ((b"caf\xc3", "caf"), (b"\xa9", "é")):
                await attempt.write(data)
                update = await anext(updates)
                assert (update.data, update.text, update.reset) == (data, text, False)
        assert [update.status async for update in updates] == ["completed"]


@on_every_route
async def test_tail_bytes_cuts_large_appends(route: str) -> None:
    data = Random(1).randbytes(3_000_000)
    async with new_stream(route) as stream:
        await stream.create(content_type="application/octet-stream", body=data[:100])
        await stream.append(data[100:])
        assert (await stream.read(tail=200, tail_bytes=1000)).data == data[-1000:]
        pages = [await stream.read(tail=200, tail_bytes=700_000)]
        while not pages[0].at_start:
            pages.insert(0, await stream.read(tail=200, tail_bytes=700_000, before=pages[0].offset))
        assert max(len(page.data) for page in pages) == 700_000
        assert b"".join(page.data for page in pages) == data
        with pytest.raises(BadRequestError):
            await stream.read(pages[-1].offset)


@on_every_route
async def test_tail_bytes_keeps_json_appends_whole(route: str) -> None:
    async with new_job(route) as stream:
        for message in ("a" * 10, "b" * 10, "c" * 10):
            await stream.append(message)
        assert (await stream.read(tail=9, tail_bytes=30)).json() == ["b" * 10, "c" * 10]
        assert (await stream.read(tail=9, tail_bytes=1)).json() == ["c" * 10]
        with pytest.raises(BadRequestError, match="requires tail"):
            await stream.read(tail_bytes=1)
        with pytest.raises(BadRequestError, match="from 1 to"):
            await stream.read(tail=1, tail_bytes=0)
