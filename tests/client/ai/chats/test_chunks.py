"""Conversion of response sources to chunks."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, create_model

from durable_streams_client.ai.chats.chunks import iter_chunks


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


class Weather(BaseModel):
    """An application's model."""

    rain: float | None = None


@pytest.mark.parametrize("value", [None, False, 0, "", [], {}, {"id": None, "type": None}])
@pytest.mark.parametrize(
    ("chunk_type", "field"),
    [
        ("tool-input-available", "input"),
        ("tool-output-available", "output"),
        ("data-weather", "data"),
        ("CUSTOM", "value"),
        ("STATE_SNAPSHOT", "snapshot"),
    ],
)
def test_keeps_application_data_and_omits_null_options(chunk_type: str, field: str, value: Any) -> None:
    expected = {"type": chunk_type, field: value}
    chunk = {**expected, "providerMetadata": None, "timestamp": None}
    fields: dict[str, Any] = dict.fromkeys(chunk, (Any, None))
    model = create_model("ChunkModel", **fields)(**chunk)
    for item in (chunk, model, f"data: {json.dumps(chunk)}\n\n"):
        assert json.dumps(collect_chunks(item)) == json.dumps([expected])


@pytest.mark.nightly(part="interop")
def test_keeps_nulls_in_chunks_of_pydantic_ai() -> None:
    # These imports would slow down the collection of every tier.
    from ag_ui.core import CustomEvent, RunStartedEvent, StateDeltaEvent
    from pydantic_ai.ui.vercel_ai.response_types import DataChunk, FinishChunk, ToolOutputAvailableChunk

    output = ToolOutputAvailableChunk(tool_call_id="c", output=None)
    patch: list[Any] = [{"op": "add", "path": "/a", "value": None}]
    assert collect_chunks(
        output,
        f"data: {output.encode(6)}\n\n",
        DataChunk(type="data-weather", data=Weather()),
        FinishChunk(),
        RunStartedEvent(thread_id="t", run_id="r"),
        CustomEvent(name="n", value=None),
        StateDeltaEvent(delta=patch),
    ) == [
        {"type": "tool-output-available", "toolCallId": "c", "output": None},
        {"type": "tool-output-available", "toolCallId": "c", "output": None},
        {"type": "data-weather", "data": {"rain": None}},
        {"type": "finish"},
        {"type": "RUN_STARTED", "threadId": "t", "runId": "r"},
        {"type": "CUSTOM", "name": "n", "value": None},
        {"type": "STATE_DELTA", "delta": patch},
    ]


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
