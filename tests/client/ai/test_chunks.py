"""Conversion of response sources to chunks."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from durable_streams_client.ai.chunks import chunks_of


class TextDelta(BaseModel):
    """A chunk model like those of agent frameworks."""

    text: str = Field(serialization_alias="delta")
    provider: str | None = None


def read(*items: Any) -> list[Any]:
    async def source() -> AsyncIterator[Any]:
        for item in items:
            yield item

    async def main() -> list[Any]:
        return [chunk async for chunk in chunks_of(source())]

    return asyncio.run(main())


def test_mappings_and_models_are_taken_as_they_are() -> None:
    assert read({"a": None}, TextDelta(text="x")) == [{"a": None}, {"delta": "x"}]


EVENTS = (
    b': a comment\r\nevent: x\r\ndata: {"a":\r\ndata: "\xc3\xa4"}\r\n\r\n'
    b'data:{"b":1}\n\n\n\ndata: [DONE]\n\ndata: {"c":2}'
)


@given(st.lists(st.integers(0, len(EVENTS)), max_size=9))
def test_events_may_be_cut_anywhere(cuts: Iterable[int]) -> None:
    places = [0, *sorted(cuts), len(EVENTS)]
    pieces = [EVENTS[start:end] for start, end in pairwise(places)]
    assert read(*pieces) == [{"a": "ä"}, {"b": 1}, {"c": 2}]


def test_what_is_no_chunk_is_named() -> None:
    with pytest.raises(TypeError, match="not int"):
        read(1)
    with pytest.raises(ValueError, match="must be a JSON object, not list"):
        read("data: []\n\n")
