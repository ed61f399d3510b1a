"""Conversion of response sources to chunks."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from durable_streams_client.ai.chunks import iter_chunks


class TextDelta(BaseModel):
    """A chunk model like those of agent frameworks."""

    text: str = Field(serialization_alias="delta")
    provider: str | None = None


def collect_chunks(*items: Any) -> list[Any]:
    async def source() -> AsyncIterator[Any]:
        for item in items:
            yield item

    async def main() -> list[Any]:
        return [chunk async for chunk in iter_chunks(source())]

    return asyncio.run(main())


def test_accepts_mappings_and_pydantic_models() -> None:
    assert collect_chunks({"a": None}, TextDelta(text="x")) == [{"a": None}, {"delta": "x"}]


EVENTS = (
    b': a comment\r\nevent: x\r\ndata: {"a":\r\ndata: "\xc3\xa4"}\r\n\r\n'
    b'data:{"b":1}\n\n\n\ndata: [DONE]\n\ndata: {"c":2}'
)


@given(st.lists(st.integers(0, len(EVENTS)), max_size=9))
def test_parses_sse_split_at_any_position(cuts: Iterable[int]) -> None:
    boundaries = [0, *sorted(cuts), len(EVENTS)]
    fragments = [EVENTS[start:end] for start, end in pairwise(boundaries)]
    assert collect_chunks(*fragments) == [{"a": "ä"}, {"b": 1}, {"c": 2}]


def test_rejects_invalid_chunks() -> None:
    with pytest.raises(TypeError, match="not int"):
        collect_chunks(1)


def test_skips_sse_data_that_is_not_a_json_object() -> None:
    assert collect_chunks('data: []\n\ndata: ping\n\ndata:\n\ndata: {"a":1}\n\ndata: {"b"') == [{"a": 1}]


def test_ignores_byte_order_mark() -> None:
    assert collect_chunks('\ufeffdata: {"a":1}\n\n') == [{"a": 1}]
