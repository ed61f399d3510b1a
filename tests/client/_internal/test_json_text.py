"""Tests for the splitting of JSON text."""

import pytest

from durable_streams_client._internal import json_text

DEPTH = 100_000


def nest(text: str) -> str:
    return '[ {"a" : ' * (DEPTH // 2) + text + " } ]" * (DEPTH // 2)


def test_splits_values_that_are_too_deep_for_json_module() -> None:
    deep = nest(r'[[], {}, {"]": "\"}", "b": 1e999}, null]')
    text = f"[1, {deep} ,{deep}]"
    json_text.validate(text, any_depth=True)
    assert list(json_text.split_values(text)) == ["1", deep, deep]


@pytest.mark.parametrize("value", ["", "[1,]", "[1 2]", "[1}", "{1:2}", '{"a" 1}', '{"a":1,}', "NaN", "[", "1}]"])
def test_rejects_invalid_value_at_any_depth(value: str) -> None:
    with pytest.raises(ValueError, match=r"Expecting|Extra data|NaN"):
        json_text.validate(nest(value), any_depth=True)


def test_rejects_second_value_after_deep_one() -> None:
    with pytest.raises(ValueError, match="Extra data"):
        json_text.validate(nest("1") + ",2", any_depth=True)


def test_splits_members_without_decoding_values() -> None:
    assert json_text.split_members(' {"a" : 1.10, "\\u0062":{"c":":,"}}\n') == {"a": "1.10", "b": '{"c":":,"}'}
