"""The division of work on JSON text into short calls, with the standard library as the reference."""

import cProfile
import json
from collections.abc import Callable
from http import HTTPStatus
from typing import Any
from unittest.mock import Mock

import pytest

from durable_streams_client.ai.chats import json_incremental
from durable_streams_client.ai.chats.chunks import encode_chunk, repair_surrogates
from durable_streams_client.ai.chats.json_incremental import SLICE_LENGTH, count_text_values, mask_escapes, parse_json

LONG_TEXT = "é" * (SLICE_LENGTH + 1)
VALUES = [None, True, 1, -0.0, 1e-300, 10**400, '"\\\n😀', [], {}, (1, [2]), {1: 2, None: 3}, HTTPStatus.OK]


def count_calls(function: Callable[[Any], object], value: object) -> int:
    """Count the calls that the interpreter sees. It can release the GIL between them."""
    profile = cProfile.Profile()
    profile.runcall(function, value)
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("number", [1.2345678901234567e-300, 10**300], ids=["float", "integer"])
def test_releases_gil_between_numbers(number: float, monkeypatch: pytest.MonkeyPatch) -> None:
    value = {"numbers": [number] * 5000}
    assert count_calls(parse_json, json.dumps(value)) >= 5000
    assert count_calls(repair_surrogates, value) >= 5000

    encoder = Mock(wraps=json_incremental._ENCODER)
    monkeypatch.setattr(json_incremental, "_ENCODER", encoder)
    assert json.loads(encode_chunk(value)) == value
    assert max(len(json.dumps(call.args)) for call in encoder.encode.call_args_list) <= SLICE_LENGTH


@pytest.mark.parametrize("function", [count_text_values, encode_chunk, repair_surrogates])
def test_releases_gil_between_slices(function: Callable[[Any], object]) -> None:
    text = '"\ud800' * SLICE_LENGTH
    assert count_calls(function, text * 4) >= count_calls(function, text) + 6


def test_slice_can_end_anywhere_in_escapes() -> None:
    for shift in range(25):
        text = json.dumps(["x" * (SLICE_LENGTH - shift) + '\\",[\n\\', {"a": ","}, 1])
        assert count_text_values(text) == 5
        assert len("".join(mask_escapes(text))) == len(text)


def test_slice_can_end_anywhere_in_surrogates() -> None:
    for shift in range(6):
        padding = "\n" * (SLICE_LENGTH - shift)
        text = padding + "\ud83d\ud83d\ude00\ude00"
        assert repair_surrogates({text: [text]}) == {padding + "\ufffd😀\ufffd": [padding + "\ufffd😀\ufffd"]}
        assert json.loads(encode_chunk({"text": text}).decode()) == {"text": padding + "\ud83d😀\ude00"}


def test_large_value_has_standard_encoding() -> None:
    value = {LONG_TEXT: LONG_TEXT, "values": [LONG_TEXT, *VALUES * 200, (LONG_TEXT,), {1: LONG_TEXT}]}
    expected = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    assert encode_chunk(value) == expected.encode()
    assert repr(repair_surrogates(value)) == repr(json.loads(expected))


def test_large_value_has_standard_errors() -> None:
    with pytest.raises(ValueError, match="Out of range"):
        encode_chunk({LONG_TEXT: float("nan")})
    with pytest.raises(TypeError, match="not JSON serializable"):
        encode_chunk({LONG_TEXT: object()})
    cycle: dict[str, object] = {}
    cycle["self"] = cycle
    with pytest.raises(ValueError, match="Circular reference"):
        encode_chunk(cycle)
