"""``ChunkWriter``: which chunks wait for the flush timer, and which deltas are merged."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import ProducerConfig
from durable_streams_client.ai.chats.chunk_writer import MAX_MERGED_BYTES, TEXT_FIELDS, ChunkWriter, merge_deltas
from durable_streams_client.ai.chats.chunks import JSON_TYPE, Chunk
from tests.client.fake_transport import FakeTransport, make_client, settle

pytestmark = pytest.mark.loop("virtual")

INTERVAL_S = 10
VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "deltas.json").read_text())


class Response:
    """A chunk writer whose appends are committed as soon as they are sent."""

    def __init__(self) -> None:
        self._fake = FakeTransport()
        stream = make_client(self._fake).stream("s", content_type=JSON_TYPE)
        self._writer = ChunkWriter(stream.producer(config=ProducerConfig(linger_s=INTERVAL_S)))
        self._committed = 0

    async def write(self, *chunks: Chunk) -> list[Any]:
        """Write chunks one at a time, and return those that were sent without waiting for the timer."""
        sent = []
        for chunk in chunks:
            await self._writer.write(chunk)
            sent += await self._commit()
        return sent

    async def tick(self) -> list[Any]:
        """Return the chunks that the next tick of the timer sends."""
        await asyncio.sleep(INTERVAL_S)
        return await self._commit()

    async def _commit(self) -> list[Any]:
        await settle()
        sent = []
        for request, _ in self._fake.appends[self._committed :]:
            sent += json.loads(request.body)
            self._fake.respond(self._committed, str(self._committed))
            self._committed += 1
        await settle()
        return sent


def delta(text: str, **fields: Any) -> Chunk:
    return {"type": "text-delta", "id": "a", "delta": text, **fields}


@pytest.mark.parametrize(("chunk_type", "field"), TEXT_FIELDS.items())
async def test_sends_first_delta_at_once_and_merges_later_ones(chunk_type: str, field: str) -> None:
    response = Response()
    chunks = [{"type": chunk_type, field: text} for text in "abc"]
    assert await response.write(*chunks) == chunks[:1]
    assert await response.tick() == [{"type": chunk_type, field: "bc"}]
    assert await response.write(*chunks) == []
    assert await response.tick() == [{"type": chunk_type, field: "abc"}]


@pytest.mark.parametrize("chunk", [{"type": "tool-input-available"}, {"type": "text-delta"}, {"type": []}])
async def test_other_chunk_is_sent_at_once_after_waiting_deltas(chunk: Chunk) -> None:
    response = Response()
    await response.write(delta("a"))
    assert await response.write(delta("b"), delta("c"), chunk) == [delta("bc"), chunk]
    assert await response.write(delta("d")) == [delta("d")]


async def test_first_text_of_each_part_is_sent_at_once() -> None:
    response = Response()
    first = [delta(""), delta("a"), delta("b", id="other"), delta("c", type="reasoning-delta")]
    assert await response.write(*first) == first
    assert await response.write(delta("d"), delta(""), delta("e"), delta("f", id="other")) == []
    assert await response.tick() == [delta("de"), delta("f", id="other")]


async def test_does_not_merge_deltas_whose_metadata_changed_in_place() -> None:
    response = Response()
    metadata = {"step": 1}
    await response.write(delta("a"), delta("b", providerMetadata=metadata))
    metadata["step"] = 2
    await response.write(delta("c", providerMetadata=metadata))
    assert [chunk["providerMetadata"] for chunk in await response.tick()] == [{"step": 1}, {"step": 2}]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
async def test_merges_deltas_like_typescript(vector: dict[str, Any]) -> None:
    response = Response()
    await response.write(*vector["chunks"])  # The first delta of each part is sent at once.
    await response.tick()
    stored = await response.write(*vector["chunks"]) + await response.tick()
    assert stored == vector.get("stored", vector["chunks"])


async def test_does_not_merge_deltas_whose_metadata_is_equal_only_in_python() -> None:
    response = Response()
    deltas = [delta("b", providerMetadata={"app": {"value": value}}) for value in (0, False, None, "", 1, True)]
    await response.write(delta("a"), *deltas)
    assert await response.tick() == deltas


async def test_application_field_does_not_identify_part() -> None:
    response = Response()
    deltas = [delta("a", messageId="m"), delta("b", id="other", messageId="m")]
    assert await response.write(*deltas) == deltas


async def test_merged_delta_stops_growing() -> None:
    response = Response()
    await response.write(delta("a"), delta("b"), delta("c" * MAX_MERGED_BYTES), delta("d"), delta("e"))
    assert await response.tick() == [delta("b" + "c" * MAX_MERGED_BYTES), delta("de")]


async def test_merges_text_that_needs_escapes_wherever_its_field_is() -> None:
    response = Response()
    texts = ["\\", '"}', "\n", "é", "\\"]
    await response.write(delta("a"), *({"delta": text, "type": "text-delta", "id": "a"} for text in texts))
    assert await response.tick() == [delta("".join(texts))]


async def test_merges_halves_of_surrogate_pair() -> None:
    response = Response()
    await response.write(delta("a"), delta("\ud83d"), delta("\ude00"))
    assert await response.tick() == [delta("\U0001f600")]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_merges_stored_deltas_by_same_rule(vector: dict[str, Any]) -> None:
    assert merge_deltas(vector["chunks"], max_characters=100) == vector.get("stored", vector["chunks"])


def test_bounds_text_of_merged_stored_deltas() -> None:
    chunks: list[Chunk] = [{"type": "text-delta", "id": "1", "delta": text} for text in ("a", "b", "c", "def", "g")]
    assert [chunk["delta"] for chunk in merge_deltas(chunks, max_characters=2)] == ["ab", "c", "def", "g"]
